"""The data path, in its own process, leaks nothing under thousands of clients that abort or read slowly."""

import asyncio
import os
import random
import socket
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from mirror.core.budget import SPARE_BYTES
from mirror.core.oci import Digest
from tests.support.ports import free_port
from tests.support.repetitions import first_in_ci
from tests.support.serving import HOST

ROOT = Path(__file__).parents[3]
MEGABYTE = 10**6
DATA = random.Random(2).randbytes(12 * MEGABYTE)
DIGEST = Digest.of(DATA)
REQUEST = f"GET /v2/lib/app/blobs/{DIGEST}?ns=registry.test HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()
AT_ONCE = 50
START_S = 20.0
SETTLE_S = 10.0
READER_BYTES_MAX = {"store": 50_000, "relay": 250_000}
"""The memory that a stalled client may cost. Relays have a limited number of pipes, and buffer for the other
clients.
"""
TLS_READER_BYTES_MAX = {"store": 200_000, "relay": 450_000}
"""The same with TLS, apart from the budget's spare memory. Most of it is OpenSSL's buffers."""


@dataclass
class Process:
    """A client listener in its own process, observed from outside."""

    kind: str
    port: int
    process: subprocess.Popen[bytes]

    @property
    def descriptors(self) -> int:
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))  # noqa: PTH208 (a count)

    @property
    def threads(self) -> int:
        return len(os.listdir(f"/proc/{self.process.pid}/task"))  # noqa: PTH208 (a count)

    @property
    def resident_bytes(self) -> int:
        pages = Path(f"/proc/{self.process.pid}/statm").read_text().split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")


def await_listening(port: int) -> None:
    deadline = time.monotonic() + START_S
    while True:
        try:
            socket.create_connection((HOST, port), 1).close()
        except ConnectionRefusedError:
            assert time.monotonic() < deadline, "the process did not start"
            time.sleep(0.05)
        else:
            return


@contextmanager
def listener(layout: Path, *peers: str) -> Iterator[Process]:
    port = free_port()
    command = [sys.executable, "-m", "tests.benchmark.listener", str(port), str(layout), *peers]
    process = subprocess.Popen(command, cwd=ROOT)
    try:
        await_listening(port)
        yield Process("relay" if peers else "store", port, process)
    finally:
        process.terminate()
        process.wait(10)


@pytest.fixture(params=["store", "relay"])
def mirror(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Process]:
    """A node that has the blob, or one that relays it from a node that has it."""
    directory = tmp_path / "blobs" / "sha256"
    directory.mkdir(parents=True)
    (directory / DIGEST.hex).write_bytes(DATA)
    with listener(tmp_path) as holder:
        if request.param == "store":
            yield holder
            return
        with listener(tmp_path, f"http://{HOST}:{holder.port}") as relay:
            yield relay


@asynccontextmanager
async def connection(mirror: Process) -> AsyncGenerator[socket.socket]:
    """Open a connection with a small receive buffer, and send a request for the blob."""
    loop = asyncio.get_running_loop()
    with socket.socket() as client:
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * 1024)
        await loop.sock_connect(client, (HOST, mirror.port))
        await loop.sock_sendall(client, REQUEST)
        yield client


async def abort(mirror: Process, number: int) -> None:
    """Request the blob, read a few bytes or none, and disconnect with FIN or RST."""
    async with connection(mirror) as client:
        if number % 3:
            await asyncio.get_running_loop().sock_recv(client, 1000 * (number % 7) + 1)
        if number % 2:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


async def abort_many(mirror: Process, count: int) -> None:
    for start in range(0, count, AT_ONCE):
        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            for number in range(start, min(start + AT_ONCE, count)):
                tasks.create_task(abort(mirror, number))


async def whole(mirror: Process) -> bytes:
    reader, writer = await asyncio.open_connection(HOST, mirror.port)
    writer.write(REQUEST)
    head = await reader.readuntil(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200")
    data = await reader.readexactly(len(DATA))
    writer.close()
    return data


@pytest.mark.timeout(180)
@pytest.mark.parametrize("count", first_in_ci(1, [2_000, 10_000]))
async def test_thousands_of_aborted_requests_leave_nothing_behind(mirror: Process, count: int) -> None:
    await abort_many(mirror, 500)
    await asyncio.sleep(1)
    descriptors, threads, resident = mirror.descriptors, mirror.threads, mirror.resident_bytes
    await abort_many(mirror, count - 500)
    async with asyncio.timeout(SETTLE_S):
        while mirror.descriptors > descriptors:
            await asyncio.sleep(0.1)
    assert mirror.threads <= threads + 8, "a pool may still have been growing"
    assert mirror.resident_bytes < resident + 10 * MEGABYTE
    assert DIGEST.matches(await whole(mirror))


@pytest.mark.timeout(120)
async def test_a_thousand_slow_readers_cost_no_threads_and_little_memory(mirror: Process) -> None:
    assert DIGEST.matches(await whole(mirror))
    threads, resident = mirror.threads, mirror.resident_bytes
    readers = [connection(mirror) for _ in range(1000)]
    loop = asyncio.get_running_loop()
    try:
        for reader in readers:
            client = await reader.__aenter__()
            await loop.sock_recv(client, 1000)
        assert mirror.threads <= threads + 8
        assert mirror.resident_bytes < resident + len(readers) * READER_BYTES_MAX[mirror.kind]
        assert DIGEST.matches(await whole(mirror))
    finally:
        for reader in readers:
            await reader.__aexit__(None, None, None)


@pytest.mark.timeout(120)
async def test_slow_readers_with_tls_cost_little_memory(mirror: Process) -> None:
    count = 300
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    assert DIGEST.matches(await whole(mirror))
    resident = mirror.resident_bytes
    with ExitStack() as stack:
        for _ in range(count):
            client = stack.enter_context(context.wrap_socket(socket.socket()))
            client.settimeout(START_S)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * 1024)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client.connect((HOST, mirror.port))
            client.sendall(REQUEST)
            assert client.recv(12) == b"HTTP/1.1 200"
        assert DIGEST.matches(await whole(mirror))
        assert mirror.resident_bytes < resident + SPARE_BYTES + count * TLS_READER_BYTES_MAX[mirror.kind]
