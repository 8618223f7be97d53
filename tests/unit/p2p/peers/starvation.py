"""Makes an agent lag in simulated time, as one does that gets too little CPU."""

import asyncio


def starve(turn_s=0.3):
    """Make each iteration of the simulated loop slow from now on, as on a twentieth of a core."""
    loop = asyncio.get_running_loop()

    def turn():
        loop.jump(turn_s)
        loop.call_soon(turn)

    loop.call_soon(turn)
