"""Builds the demo's images, starts and stops its registry and agents, and runs `skvaller` commands against them.

The registry is the mirror's own OCI API over an image layout directory. It runs in this process, so that the demo can
count its requests and bytes and stop it halfway. The agents are separate processes.
"""

import asyncio
import os
import secrets
import socket
import sys
import sysconfig
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import aiohttp
from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.responses import Response

from mirror.commands.demo.image_builder import build_image
from mirror.config.settings.settings import ENVIRONMENT_PREFIX
from mirror.core.budget import Budget
from mirror.core.disk import DiskGuard
from mirror.core.http_server.listener import HttpServer
from mirror.core.http_server.tls_transport import ONLY_PLAIN
from mirror.core.oci import Repository, Tag
from mirror.core.paths import is_file
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from mirror.upstream.challenge import basic_header

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence
    from typing import Self

    from starlette.types import ASGIApp, Receive, Scope, Send

    from mirror.core.content.response_record import ResponseRecord
    from mirror.core.content.trace import Step

REPOSITORY: Final = Repository.parse("registry.example", "demo/python")
TAG: Final = Tag.parse("{}.{}".format(*sys.version_info[:2]))
PRIVATE: Final = Repository.parse(REPOSITORY.registry, "demo/private")
"""The repository that the registry serves only to `USER` with `PASSWORD`."""
USER: Final = "demo"
PASSWORD: Final = "sesame"  # noqa: S105 (the demo prints it)
LOADED: Final = Repository.parse("skvaller.internal", "hello")
"""The repository of the image that the demo pushes with `skvaller load`."""
LOOPBACK: Final = "127.0.0.1"

LAYERS: Final = 6
"""The number of layers in the demo's image."""
IMAGE_BYTES_MAX: Final = 48_000_000
"""The maximum total size of the files in the demo's image.

Files larger than `IMAGE_BYTES_MAX // LAYERS` are left out. The registry and each of the four agents store a copy of the
image while the demo runs.
"""

START_TIMEOUT_S: Final = 30.0
"""The time after which a starting agent has hung, if it neither answers nor uses any CPU."""
START_CPU_S_MAX: Final = 30.0
"""The CPU time after which an agent that does not answer is no longer starting."""
STOP_TIMEOUT_S: Final = 5.0
SPREAD_TIMEOUT_S: Final = 10.0
"""The maximum time to wait for gossip to report a change to an agent."""
POLL_INTERVAL_S: Final = 0.02
START_POLL_INTERVAL_S: Final = 0.1
LOG_LINES_SHOWN: Final = 20
MEMBERS_GAUGE: Final = "skvaller_gossip_members_normal"


class SceneError(Exception):
    """A process did not start, exited or timed out. The message includes the end of its log or output."""


def build_demo_image(layout: Path) -> int:
    """Build an image from the files of Python's standard library. Returns the total size of those files."""
    root = Path(sysconfig.get_path("stdlib"))
    layers: list[list[tuple[str, bytes | Path]]] = [[] for _ in range(LAYERS)]
    sizes = [0] * LAYERS
    for file in _library_files(root):
        size = file.stat().st_size
        if size <= IMAGE_BYTES_MAX // LAYERS and sum(sizes) + size <= IMAGE_BYTES_MAX:
            smallest = sizes.index(min(sizes))
            sizes[smallest] += size
            layers[smallest].append((f"usr/lib/python/{file.relative_to(root)}", file))
    build_image(layout, f"{REPOSITORY}:{TAG}", {"amd64": layers}, gzip_level=None)
    return sum(sizes)


def build_private_image(layout: Path) -> None:
    """Build a small image in the repository `PRIVATE`."""
    build_image(layout, f"{PRIVATE}:{TAG}", {"amd64": [[("secret.txt", b"Only the right password gets this.\n")]]})


def _library_files(root: Path) -> list[Path]:
    skipped = {"site-packages", "dist-packages", "__pycache__"}
    return sorted(
        file
        for file in root.rglob("*")
        if is_file(file) and not file.is_symlink() and skipped.isdisjoint(file.relative_to(root).parts)
    )


class DemoRegistry:
    """The upstream registry, run in this process. It counts its requests and the bytes that it sends."""

    def __init__(self, layout: Path) -> None:
        middleware = [Middleware(_RequirePassword), Middleware(_AddNamespace)]
        app = create_registry(OciLayout(layout, sys.maxsize, guard=DiskGuard()), self, middleware)
        self._server = HttpServer(
            app, LOOPBACK, 0, grace_s=STOP_TIMEOUT_S, observer=None, schemes=ONLY_PLAIN, budget=Budget()
        )
        self._serving: asyncio.Task[None] | None = None
        self.requests = 0
        self.bytes = 0

    def noted(self, step: Step) -> None:
        """Ignore a step in the choice of a source, because this registry has only one source."""

    def answered(self, answer: ResponseRecord) -> None:
        """Count a request."""
        self.requests += 1

    def ended(self, answer: ResponseRecord) -> None:
        """Count the bytes of a response."""
        self.bytes += answer.progress()

    @property
    def url(self) -> str:
        """The registry's URL."""
        assert self._server.socket is not None
        return f"http://{LOOPBACK}:{self._server.socket.getsockname()[1]}"

    async def __aenter__(self) -> Self:
        self._server.bind()
        self._serving = asyncio.create_task(self._server.serve())
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        """Close the registry's port, so that connections are refused."""
        if self._serving is not None:
            self._server.stop()
            await self._serving
            self._serving = None


class _RequirePassword:
    """Middleware that protects the repository `PRIVATE` with Basic authentication."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_private = scope["path"].startswith(f"/v2/{PRIVATE.name}/")
        if is_private and Headers(scope=scope).get("authorization") != basic_header(USER, PASSWORD):
            challenge = {"WWW-Authenticate": 'Basic realm="demo"'}
            await Response(status_code=401, headers=challenge)(scope, receive, send)
        else:
            await self._app(scope, receive, send)


class _AddNamespace:
    """Middleware that adds `?ns=` to every request.

    The demo's registry runs the mirror's API, which needs that parameter. Agents do not send it to a registry.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._query = urlencode({"ns": REPOSITORY.registry}).encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._app({**scope, "query_string": self._query}, receive, send)


class Agent:
    """A `skvaller serve` process that keeps its images and its log in `directory`.

    `ports` lists the client, peer, publish, router and metrics ports, in that order.
    """

    def __init__(self, name: str, directory: Path, ports: Sequence[int], zone: str = "") -> None:
        self.name = name
        self.zone = zone
        self.client_port, self.peer_port, self.publish_port, self.router_port, self.metrics_port = ports
        self.url = f"http://{LOOPBACK}:{self.client_port}"
        self.metrics_url = f"http://{LOOPBACK}:{self.metrics_port}"
        self.secret_file = directory / "secret"
        self._layout = directory / f"{name}-layout"
        self._pushed = directory / f"{name}-pushed"
        self._log = directory / f"{name}.log"
        self._process: asyncio.subprocess.Process | None = None

    async def start(
        self, *, seeds: str, registry_url: str, secret_file: Path | None = None, push: bool = False
    ) -> None:
        """Start the process, without waiting until it responds."""
        self.secret_file = secret_file or self.secret_file
        settings = {
            "name": self.name,
            "zone": self.zone,
            "client-port": self.client_port,
            "peer-port": self.peer_port,
            "publish-port": self.publish_port,
            "router-port": self.router_port,
            "metrics-port": self.metrics_port,
            "store": "oci-layout",
            "layout-dir": self._layout,
            "secret-file": self.secret_file,
            "registries": f"{REPOSITORY.registry}={registry_url}",
            "prefetch-disk-percent-max": 100,
            "disk-free-min": 0,
            "grace-s": 1,
            "push": push,
            "push-dir": self._pushed,
        } | ({"seeds": seeds} if seeds else {})
        flags = [text for name, value in settings.items() for text in (f"--{name}", str(value))]
        # Do not pass on settings that are meant for a real agent on this machine.
        environment = {name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                *("-m", "mirror", "serve", *flags),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
            )

    @property
    def pid(self) -> int | None:
        """The process ID, or None before the start."""
        return self._process.pid if self._process else None

    async def gauge(self, session: aiohttp.ClientSession, name: str) -> float | None:
        """Return the value of the metric `name`, or None if the agent does not respond or has no such metric.

        Raises `SceneError` if the agent has exited.
        """
        self.check_alive()
        with suppress(aiohttp.ClientError, TimeoutError):
            async with session.get(f"{self.metrics_url}/metrics") as response:
                for line in (await response.text()).splitlines():
                    metric, _, value = line.rpartition(" ")
                    if metric == name:
                        return float(value)
        return None

    async def wait_until_started(self, say: Callable[[str], object]) -> None:
        """Wait until the agent answers, however little CPU it gets. Raises `SceneError` if it exits or hangs."""
        used_s = self._cpu_s()
        async with aiohttp.ClientSession() as session:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(START_TIMEOUT_S):
                        while await self.gauge(session, MEMBERS_GAUGE) is None:  # noqa: ASYNC110 (another process)
                            await asyncio.sleep(START_POLL_INTERVAL_S)
                        return
                before_s = used_s
                used_s = self._cpu_s()
                if not before_s < used_s < START_CPU_S_MAX:
                    raise SceneError(
                        f"{self.name} hangs at its start. Its log ends with:\n{self.log_end() or 'nothing'}"
                    )
                say(f"{self.name} is still starting. This machine may be short of CPU.")

    def _cpu_s(self) -> float:
        """Return the CPU time that the process has used, or 0 if it has exited."""
        try:
            fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:
            return 0.0
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # utime and stime

    def check_alive(self) -> None:
        """If the process has exited, raise `SceneError` with the last lines of its log."""
        assert self._process is not None
        if self._process.returncode is not None:
            raise SceneError(f"{self.name} ended with {self._process.returncode}:\n{self.log_end()}")

    def log_end(self) -> str:
        """Return the last lines of the agent's log."""
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:])

    async def stop(self) -> None:
        """Stop the process with SIGTERM, and with SIGKILL if that takes too long."""
        if self._process is None:
            return
        with suppress(ProcessLookupError):
            self._process.terminate()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._process.wait()
        except TimeoutError:
            self._process.kill()
            await self._process.wait()


@asynccontextmanager
async def running_agents(
    names: Sequence[str],
    directory: Path,
    registry_url: str,
    zones: Sequence[str] = ("",),
    *,
    push: bool = False,
    say: Callable[[str], object] = print,
) -> AsyncIterator[list[Agent]]:
    """Run a cluster of agents with these names, assigned to `zones` round-robin, and stop them on exit.

    `say` reports a slow start. Raises `SceneError` if an agent does not start.
    """
    secret_file = directory / "secret"
    secret_file.touch(mode=0o600)
    secret_file.write_text(secrets.token_hex(32))
    async with AsyncExitStack() as stack:
        agents = [
            Agent(name, directory, [_reserve_port(stack) for _ in range(5)], zones[position % len(zones)])
            for position, name in enumerate(names)
        ]
        seeds = ""  # the first agent starts without a seed, and is the seed of all others
        for agent in agents:
            stack.push_async_callback(agent.stop)
            await agent.start(seeds=seeds, registry_url=registry_url, push=push)
            seeds = seeds or f"{LOOPBACK}:{agent.router_port}"
        for agent in agents:
            await agent.wait_until_started(say)
        await _until(agents, MEMBERS_GAUGE, len(agents) - 1, "find the other agents", START_TIMEOUT_S)
        yield agents


async def prefetch(asked: Agent, wanted: Agent) -> None:
    """Send `skvaller prefetch` to the agent `asked`, to make the agent `wanted` fetch the demo's image.

    Raises `SceneError` if the command fails.
    """
    arguments = ("prefetch", f"{REPOSITORY}:{TAG}", "--nodes", wanted.name, "--wait", "--timeout", "60s")
    await _command(asked, arguments, f"{wanted.name} did not fetch the image")


async def notice_outage(agents: Sequence[Agent]) -> None:
    """Request the demo's tag from all agents at once, so that they wait for the stopped registry at the same time."""
    path = f"/v2/{REPOSITORY.name}/manifests/{TAG}?ns={REPOSITORY.registry}"
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=START_TIMEOUT_S)) as session:
        # The pull that follows reports an agent that fails.
        await asyncio.gather(*(session.head(agent.url + path) for agent in agents), return_exceptions=True)


async def load(agent: Agent, layout: Path) -> None:
    """Build a small image in the directory `layout`, and load it into the cluster as `LOADED`. Raises `SceneError`."""
    await asyncio.to_thread(
        build_image, layout, str(TAG), {"amd64": [[("hello.txt", b"No registry has this file.\n")]]}
    )
    await _command(agent, ("load", str(layout), "--name", f"{LOADED}:{TAG}"), f"{agent.name} did not load the image")


async def knows_loaded(agent: Agent) -> None:
    """Wait until `agent` lists the loaded image. Raises `SceneError` after a timeout.

    `skvaller load` returns as soon as a second node has a copy, so other agents may not know of the image yet.
    """
    try:
        async with aiohttp.ClientSession(agent.url) as session, asyncio.timeout(SPREAD_TIMEOUT_S):
            while True:
                async with session.get("/-/api/pushed") as response:
                    if (await response.json())["images"]:
                        return
                await asyncio.sleep(POLL_INTERVAL_S)
    except aiohttp.ClientError, TimeoutError:
        raise SceneError(f"{agent.name} did not learn of {LOADED}. Its log ends with:\n{agent.log_end()}") from None


async def _command(agent: Agent, arguments: Sequence[str], failure: str) -> None:
    command = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "mirror", *arguments, "--agent", agent.url, "--secret-file", str(agent.secret_file)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        output, _ = await command.communicate()
    finally:
        if command.returncode is None:
            command.kill()
            await command.wait()
    if command.returncode:
        raise SceneError(f"{failure}:\n{output.decode(errors='replace')}")


async def known_everywhere(agents: Sequence[Agent], pairs: int) -> None:
    """Wait until the index of every agent has at least `pairs` entries. Raises `SceneError` after a timeout.

    An entry is a pair of a key, such as an object or a tag, and a node that advertises that key.
    """
    await _until(agents, "skvaller_gossip_pairs", pairs, "learn which nodes have the image", SPREAD_TIMEOUT_S)


async def _until(agents: Sequence[Agent], name: str, wanted: int, goal: str, timeout_s: float) -> None:
    """Wait until the gauge `name` of every agent reaches `wanted`.

    `goal` completes the error message "node-a did not ...".
    """
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=timeout_s)) as session:
        for agent in agents:
            value: float | None = None
            try:
                async with asyncio.timeout(timeout_s):
                    while True:
                        value = await agent.gauge(session, name)
                        if value is not None and value >= wanted:
                            break
                        await asyncio.sleep(POLL_INTERVAL_S)
            except TimeoutError:
                what = "answer" if value is None else goal
                raise SceneError(
                    f"{agent.name} did not {what} within {timeout_s:.0f} s. Its log ends with:\n{agent.log_end()}"
                ) from None


def _reserve_port(stack: AsyncExitStack) -> int:
    """Reserve a free port by binding a socket to it. Until `stack` exits, the kernel does not offer the port as free.

    An agent can still listen on the port, because both sockets set SO_REUSEADDR and the reserving socket never listens.
    """
    reservation = stack.enter_context(socket.socket())
    reservation.bind((LOOPBACK, 0))
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return int(reservation.getsockname()[1])
