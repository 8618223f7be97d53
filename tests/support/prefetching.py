"""Stand-ins for the parts of an agent around automatic prefetching."""

import asyncio


class AcceptingChecker:
    """Stands in for `UpdateChecker`, and lets every update pass at once."""

    def submit(self, update, _authorization, announce):
        announce(update)

    def accept(self, _image):
        pass

    async def run(self):
        await asyncio.Event().wait()


async def run_automatic(automatic, look_up):
    """Run all tasks of an `Automatic`, until one fails or this is cancelled."""
    async with asyncio.TaskGroup() as tasks:
        for each in automatic.tasks(look_up):
            tasks.create_task(each())
