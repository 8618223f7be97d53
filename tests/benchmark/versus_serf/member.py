"""Runs one `gossip` member that prints its events. SIGUSR1 adds or removes its key, and SIGINT makes it leave."""

import asyncio
import signal
import sys

from gossip import Config, Joined, Left, MemberEvent, Node

KEY = b"news"


async def report_members(node: Node) -> None:
    async for event in node.events():
        if isinstance(event, MemberEvent):
            print("event", type(event).__name__, event.member.name, flush=True)


async def report_updates(node: Node) -> None:
    async for event in node.watch(KEY):
        if isinstance(event, Joined | Left):
            print("event Update", event.member.name, flush=True)


def update(node: Node) -> None:
    print("event Update", node.me.name, flush=True)
    (node.remove if node.holds(KEY) else node.add)(KEY)


async def main(name: str, address: str, secret: str, *seeds: str) -> None:
    config = Config(name, bind_address=address, advertise_address=address, secret=secret.encode(), seeds=seeds)
    async with Node(config) as node:
        print("event Joined", name, flush=True)
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, update, node)
        await asyncio.gather(report_members(node), report_updates(node))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job starts with SIGINT ignored
    asyncio.run(main(*sys.argv[1:]))
