"""Waits for gossip among the agents of `mirror.demo.scene`."""

import asyncio

import aiohttp

PATIENCE_S = 60.0


async def all_know(agents, objects, *holders):
    """Wait until each agent knows that just these agents hold the objects that a pull returned."""
    names = {holder.name for holder in holders}
    async with aiohttp.ClientSession() as session, asyncio.timeout(PATIENCE_S):
        for agent in agents:
            for each in objects:
                while await _holders(session, agent, each.digest) != names:
                    await asyncio.sleep(0.02)


async def _holders(session, agent, digest):
    async with session.get(f"{agent.url}/-/api/find?what={digest}") as response:
        return {holder["name"] for holder in (await response.json())["holders"]}
