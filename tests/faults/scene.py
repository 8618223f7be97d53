"""The setup for fault tests: a registry, a two-agent cluster in this process, and a client that pulls like
containerd.
"""

import asyncio
import hashlib
import json
import random
import re
import time
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

from mirror.app import run_agent
from mirror.config.settings.settings import load
from mirror.core.oci import OCI_MANIFEST, OCTET_STREAM, Repository
from mirror.stores.containerd.store import ContainerdStore
from mirror.stores.origins import read_origins, record_origins
from tests.support.ports import free_port
from tests.support.serving import HOST

NAME = "registry.test"
REPOSITORY = "lib/app"
SOON_S = 20.0
KNOWN_S = 0.5
DRIP_BYTES, DRIP_S = 4000, 0.02
_NOISE = random.Random(11).randbytes(16_000_000)


MANIFEST_BYTES, LARGE_MANIFEST_BYTES = 1000, 40_000
"""The large manifest is big enough to be read in a thread."""


class WrongBytesError(AssertionError):
    """A client received bytes that are not those of the requested object."""


@dataclass
class Registry:
    """A registry of objects in memory, on keep-alive connections."""

    objects: dict[str, bytes] = field(default_factory=dict)
    port: int = 0
    asked: list[str] = field(default_factory=list)
    pause_s: float = 0.0
    """The pause before each 500 kB of a body."""
    slow_bytes: int = 0
    """How many bytes at the start of each object are sent as over a slow link."""
    _serving: list[asyncio.Task] = field(default_factory=list)

    def connections(self) -> list[asyncio.Task]:
        """Return the tasks of the connections that are still open."""
        return [task for task in self._serving if not task.done()]

    def put(self, size: int, number: int) -> str:
        """Add an object and return its path: `manifests/DIGEST` for the two manifest sizes, else `blobs/DIGEST`."""
        kind, data = "blobs", number.to_bytes(8, "big") + _NOISE[: size - 8]
        if size in {MANIFEST_BYTES, LARGE_MANIFEST_BYTES}:
            manifest = {"mediaType": OCI_MANIFEST, "config": {}, "layers": [], "number": number}
            kind, data = "manifests", json.dumps(manifest).encode().ljust(size)
        path = f"{kind}/sha256:{hashlib.sha256(data).hexdigest()}"
        self.objects[path] = data
        return path

    def put_image(self, *layers: str) -> str:
        """Add a manifest that lists these blobs, from which an agent learns their sizes. Return its path."""
        listed = [
            {"mediaType": OCTET_STREAM, "digest": layer.removeprefix("blobs/"), "size": len(self.objects[layer])}
            for layer in layers
        ]
        data = json.dumps({"mediaType": OCI_MANIFEST, "config": listed[0], "layers": listed}).encode()
        path = f"manifests/sha256:{hashlib.sha256(data).hexdigest()}"
        self.objects[path] = data
        return path

    async def serve(self, reader, writer):
        """Handle one connection."""
        self._serving.append(asyncio.current_task())
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
                method, path, _ = head.split("\r\n")[0].split(" ")
                self.asked.append(f"{method} {path}")
                data = self.objects.get(path.partition("?")[0].removeprefix(f"/v2/{REPOSITORY}/"))
                if data is None:
                    writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
                    continue
                start, stop = asked_range(head, len(data))
                status = (
                    f"206 Part\r\nContent-Range: bytes {start}-{stop - 1}/{len(data)}"
                    if "range:" in head.lower()
                    else "200 OK\r\nAccept-Ranges: bytes"
                )
                kind = OCI_MANIFEST if "/manifests/" in path else OCTET_STREAM
                lines = f"HTTP/1.1 {status}", f"Content-Type: {kind}", f"Content-Length: {stop - start}"
                digest = f"Docker-Content-Digest: sha256:{hashlib.sha256(data).hexdigest()}" if method == "HEAD" else ""
                writer.write("\r\n".join([*lines, *filter(None, [digest]), "", ""]).encode())
                if method == "GET":
                    while start < min(stop, self.slow_bytes) and not writer.is_closing():
                        writer.write(data[start : min(stop, start + DRIP_BYTES)])
                        start += DRIP_BYTES
                        await asyncio.sleep(DRIP_S)
                    for position in range(start, stop, 500_000):
                        await asyncio.sleep(self.pause_s)
                        if writer.is_closing():
                            return
                        writer.write(data[position : min(stop, position + 500_000)])
                        await writer.drain()
        writer.close()


def asked_range(head: str, size: int) -> tuple[int, int]:
    """Return the start and end of the bytes that a request asks for."""
    match = re.search(r"(?i)\r\nrange: bytes=(\d+)-(\d*)", head)
    if match is None:
        return 0, size
    return int(match[1]), min(size, int(match[2]) + 1) if match[2] else size


@dataclass
class Answer:
    """A response: its status, its body, and whether the body had the announced length."""

    status: int
    body: bytes
    complete: bool


async def ask(
    port: int,
    path: str,
    part: tuple[int, int | None] = (0, None),
    read_bytes: int | None = None,
    begun=lambda: None,
    *,
    client: str = "",
    method: str = "GET",
) -> Answer:
    """Request an object or a range of it. Disconnect after `read_bytes`, if given. Call `begun` when the headers
    arrive.
    """
    reader, writer = await asyncio.open_connection(HOST, port)
    wanted = f"Range: bytes={part[0]}-{'' if part[1] is None else part[1] - 1}\r\n" if part != (0, None) else ""
    wanted += f"User-Agent: {client}\r\n" if client else ""
    line = f"{method} /v2/{REPOSITORY}/{path}?ns={NAME} HTTP/1.1"
    writer.write(f"{line}\r\nHost: 127.0.0.1:{port}\r\n{wanted}\r\n".encode())
    body = bytearray()
    try:
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").lower()
        length = int(head.partition("content-length: ")[2].partition("\r\n")[0])
        begun()
        while len(body) < (length if read_bytes is None else min(length, read_bytes)):
            chunk = await reader.read(1 << 20)
            if not chunk:
                break
            body += chunk
        return Answer(int(head.split(" ")[1]), bytes(body), complete=len(body) == length)
    except ConnectionError, asyncio.IncompleteReadError:
        return Answer(0, bytes(body), complete=False)
    finally:
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()


@dataclass
class Agent:
    """An agent in this process."""

    name: str
    port: int
    router: int
    metrics: int
    directory: Path
    running: asyncio.Task[int] | None = None

    @property
    def files(self) -> Path:
        """The directory of the store's blobs."""
        return self.directory / "blobs" / "sha256"

    def store(self, path: str, data: bytes) -> None:
        """Put an object into the store, with the origin that a pull would record."""
        temporary = self.directory / "new"
        temporary.write_bytes(data)
        is_recorded = record_origins(temporary, [Repository(NAME, REPOSITORY)])
        assert is_recorded, f"the file system of {temporary} keeps no extended attributes"
        temporary.rename(self.files / path.rpartition(":")[2])

    async def knows(self, members: int) -> bool:
        """Return whether the agent responds and sees exactly `members` other members."""
        try:
            return await self.metric("skvaller_gossip_members_normal ") == members
        except ConnectionError:
            return False

    async def metric(self, prefix: str) -> float:
        """Return the sum of the samples whose lines start with `prefix`."""
        reader, writer = await asyncio.open_connection(HOST, self.metrics)
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        said = await reader.read()
        writer.close()
        return sum(float(line.split()[-1]) for line in said.decode().splitlines() if line.startswith(prefix))

    async def stop(self) -> None:
        """Cancel the agent's task and wait for it."""
        assert self.running is not None
        self.running.cancel()
        with suppress(asyncio.CancelledError):
            await self.running


@dataclass
class Scene:
    """The registry and both agents."""

    registry: Registry
    keeper: Agent
    """The agent with a layout store, which keeps everything that passes through it."""
    runtime: Agent
    """The agent whose store is a containerd content directory. It has only what the test puts there."""
    number: int = 0
    detours: int = 0
    """How often a client had to fall back to the registry."""

    def put(self, size: int) -> str:
        """Add a new object to the registry and return its path."""
        self.number += 1
        return self.registry.put(size, self.number)

    def gets(self, path: str) -> list[str]:
        """Return the GET requests that the registry received for an object."""
        return [asked for asked in self.registry.asked if asked.startswith("GET") and path in asked]

    async def pull(
        self, agent: Agent, path: str, stop: int | None = None, start: int = 0, *, alone: bool = False
    ) -> None:
        """Pull an object as containerd does. Raises `AssertionError` on wrong bytes, or if containerd's pull would
        fail.

        With `alone`, the agent must serve the whole object, without a fallback to the registry.
        """
        data = self.registry.objects[path]
        end = len(data) if stop is None else stop
        position = start
        while position < end:
            answer = await ask(agent.port, path, (position, stop))
            if answer.status not in {200, 206}:
                assert answer.status in {0, 404, 503}, (
                    f"a runtime does not fall back to the registry after {answer.status}"
                )
                assert not alone, f"after the fault the agent answers {answer.status}: {answer.body!r}"
                self.detours += 1
                return
            right = data[position : position + len(answer.body)]
            if answer.body != right:
                raise WrongBytesError(f"{len(answer.body)} bytes from {position} on are not those of the object")
            position += len(answer.body)
            assert not answer.complete or position == end, "a short response looked complete"
            assert answer.body, "headers came without a body, and a runtime gives up the fourth time"
            assert not alone or answer.complete, f"after the fault the answer broke off at {position}"

    async def place(self, agent: Agent, path: str) -> None:
        """Put a blob into an agent's store as its runtime would, and wait until the other agent knows."""
        agent.store(path, self.registry.objects[path])
        other = self.runtime if agent is self.keeper else self.keeper
        before = len(self.registry.asked)
        until = time.monotonic() + KNOWN_S  # some faults block the path between the agents for longer
        async with asyncio.timeout(SOON_S):
            while True:
                await asyncio.sleep(0.03)
                asked = len(self.registry.asked)
                answer = await ask(other.port, path, (0, 1))
                given_by_peer = len(self.registry.asked) == asked
                if answer.status == 206 and (given_by_peer or time.monotonic() > until):
                    break
        del self.registry.asked[before:]


async def start_agent(
    name: str, directory: Path, registry: Registry, seed: Agent | None, members: int = 1, **flags: str
) -> Agent:
    """Start an agent as a task on this loop. If it has a seed, wait until it sees `members` other members."""
    agent = Agent(name, free_port(), free_port(), free_port(), directory)
    agent.files.mkdir(parents=True, exist_ok=True)
    (directory / "certs.d").mkdir(exist_ok=True)
    secret = directory / "secret"
    secret.write_bytes(bytes(range(64, 112)))
    secret.chmod(0o600)
    settings = load(
        {
            "name": name,
            "address": HOST,
            "client_port": str(agent.port),
            "peer_port": str(free_port()),
            "publish_port": str(free_port()),
            "router_port": str(agent.router),
            "metrics_port": str(agent.metrics),
            "secret_file": str(secret),
            "spool_dir": str(directory),
            "registries_dir": str(directory / "certs.d"),
            "registries": f"{NAME}=http://{HOST}:{registry.port}",
            "grace_s": "1",
            "seeds": f"{HOST}:{seed.router}" if seed else "",
        }
        | flags,
        {},
        None,
    )
    agent.running = asyncio.create_task(run_agent(settings, lambda: settings, None), name=name)
    try:
        async with asyncio.timeout(SOON_S):
            while not agent.running.done() and not await agent.knows(members if seed else 0):
                await asyncio.sleep(0.05)
    finally:  # an agent that fails to start leaves the scrape unanswered, and the timeout would hide its error
        assert not agent.running.done(), agent.running.result()
    return agent


async def origins_of_files(store: ContainerdStore, listed):
    """Stand in for containerd's labels, with the origins that `Agent.store` has recorded."""
    found = {digest: read_origins(store.blob_file(digest)) for digest in listed}
    return {digest: origins for digest, origins in found.items() if origins}


@asynccontextmanager
async def scene(directory: Path):
    """Start the registry and both agents, and wait until the agents see each other.

    Only one agent encrypts what it serves, so that pulls reach the calls of both the plain and the encrypted path.
    """
    registry = Registry()
    server = await asyncio.start_server(registry.serve, HOST, 0, limit=1 << 20)
    registry.port = server.sockets[0].getsockname()[1]
    keeper = await start_agent(
        "keeper", directory / "keeper", registry, None, layout_dir=str(directory / "keeper"), encrypt="false"
    )
    runtime = await start_agent(
        "runtime",
        directory / "runtime",
        registry,
        keeper,
        store="containerd",
        containerd_socket=str(directory / "none.sock"),
        containerd_content_dir=str(directory / "runtime"),
    )
    here = Scene(registry, keeper, runtime)
    try:
        with patch.object(ContainerdStore, "record_origins", origins_of_files):
            for agent in (keeper, runtime):  # a pull begins with a manifest, which shows that the repository is public
                await here.pull(agent, here.put(MANIFEST_BYTES), alone=True)
            yield here
    finally:
        await runtime.stop()
        await keeper.stop()
        server.close()


def open_files() -> list[str]:
    """Return the files that this process has open, without sockets."""
    found = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            target = str(descriptor.readlink())
            if not target.startswith(("socket:", "anon_inode:")):
                found.append(target)
    return sorted(found)
