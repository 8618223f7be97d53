"""Requests one object with many clients at once. It runs as a program on a node, to reach that node's loopback.

    python -m tests.integration.readers PORT PATH CLIENTS

Prints the SHA-256 of each body in hexadecimal, one per line.
"""

import asyncio
import hashlib
import sys


async def read(port: int, path: str) -> str:
    """Request `path` on a new connection, and return the hash of the body."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n".encode())
    await reader.readuntil(b"\r\n\r\n")
    body = hashlib.sha256()
    while chunk := await reader.read(256 * 1024):
        body.update(chunk)
    writer.close()
    return body.hexdigest()


async def main(port: int, path: str, clients: int) -> None:
    """Run all clients at once and print their hashes."""
    for each in await asyncio.gather(*(read(port, path) for _ in range(clients))):
        sys.stdout.write(f"{each}\n")


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
