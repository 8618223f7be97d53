"""Runs `skvaller` against a demo agent, so that a test can compare the page with it."""

import asyncio
import sys


async def skvaller(agent, *arguments):
    """Return the command's output, whatever its exit code."""
    command = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "mirror", *map(str, arguments), "--agent", agent.url),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await command.communicate()
    return output.decode()
