"""A condition variable without a lock, for tasks of one event loop."""

import asyncio


class Notifier(asyncio.Event):
    """Wakes the tasks that are waiting now. Unlike an event, it does not stay set."""

    def notify(self) -> None:
        """Wake all waiting tasks."""
        self.set()
        self.clear()
