"""Runs one gossip node in its own process, controlled over a socket by `processes`.

The node starts immediately. The command `state` returns a line of JSON, and `add WORD` adds a key. The node leaves when
the socket is closed, or on SIGTERM.
"""

import asyncio
import hashlib
import json
import signal
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossip import ClusterSecret, Config, Node

if TYPE_CHECKING:
    from multiprocessing.connection import Connection


def state(node: Node) -> dict[str, Any]:
    """Return the node's members, their number of pairs, and a hash that is equal on nodes that have converged."""
    known = sorted([node.me.name, *(member.name for member in node.members())])
    held = node._replica.set
    stands = [(name, repr(held.at(name)), held.audit(name)) for name in known]
    return {
        "members": known,
        "pairs": sum(len(held.cells[name].sequences) for name in known if name in held.cells),
        "hash": hashlib.sha256(repr(stands).encode()).hexdigest(),
        "audit_mismatches": node.counters.audit_mismatches,
        "refused": node.counters.refused_connections,
        "bytes_in": node.counters.bytes_in,
        "bytes_out": node.counters.bytes_out,
    }


async def execute_commands(node: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Execute commands until the socket is closed."""
    while line := await reader.readline():
        command, _, word = line.decode().strip().partition(" ")
        if command == "state":
            writer.write(json.dumps(state(node)).encode() + b"\n")
        else:
            assert command == "add", command
            node.add(word.encode())


async def main(settings: dict[str, Any], control: socket.socket) -> None:
    """Run the node. A failure of the node ends the process."""
    keys = settings.pop("keys")
    epoch_file, secret = Path(settings.pop("epoch_file")), ClusterSecret(settings.pop("secret").encode())
    node = Node(Config(**settings, epoch_file=epoch_file, secret=secret))
    for key in keys:
        node.add(key.encode())
    reader, writer = await asyncio.open_connection(sock=control)
    async with node:
        commands = asyncio.create_task(execute_commands(node, reader, writer))
        running = asyncio.create_task(node.run())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, commands.cancel)
        await asyncio.wait([commands, running], return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()
        running.cancel()
    writer.close()


def run(settings: dict[str, Any], connection: Connection) -> None:
    """The entry point of the forked process."""
    asyncio.run(main(settings, socket.socket(fileno=connection.fileno())))
