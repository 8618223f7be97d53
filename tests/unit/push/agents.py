"""Whole agents with push on, in the test's own process, and a client that pushes to them."""

import asyncio
import io
import json
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import aiohttp

from mirror.app.agent import create_agent
from mirror.app.lifecycle import serve
from mirror.app.services import create_services
from mirror.cli import run
from mirror.config.reload import LiveSettings
from mirror.config.settings.settings import Settings, load
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Digest
from mirror.push.token import PushTokens
from tests.support.ports import free_ports
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from mirror.push.replica import Replica

APP = "/v2/skvaller.internal/app"
PORTS = ("client_port", "peer_port", "publish_port", "router_port", "metrics_port")


@dataclass
class Answer:
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def error(self) -> str:
        (error,) = json.loads(self.body)["errors"]
        return f"{error['code']}: {error['message']}"


@dataclass
class Agent:
    settings: Settings
    metrics: Metrics
    token: str
    session: aiohttp.ClientSession
    replica: Replica | None

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.settings.client_port}"

    async def send(self, method, path, data=None, headers=None, *, token=None) -> Answer:
        token = self.token if token is None else token
        headers = ({"Authorization": f"Bearer {token}"} if token else {}) | (headers or {})
        data = io.BytesIO(data) if isinstance(data, bytes) else data
        async with self.session.request(method, self.url + path, data=data, headers=headers) as response:
            return Answer(response.status, response.headers, await response.read())

    async def upload(self, data: bytes, repository: str = APP) -> Answer:
        return await self.send("POST", f"{repository}/blobs/uploads/?digest={Digest.of(data)}", data)

    async def push(self, reference: str, *layers: bytes, repository: str = APP) -> Answer:
        for data in (b"{}", *layers):
            if (answer := await self.upload(data, repository)).status != 201:
                return answer
        return await self.send("PUT", f"{repository}/manifests/{reference}", manifest(*layers))

    async def images(self) -> dict[str, dict]:
        view = json.loads((await self.send("GET", "/-/api/pushed")).body)
        return {each["name"]: each for each in view["images"]}

    async def command(self, *words: str | Path) -> int:
        secret = ["--secret-file", self.settings.secret_file] if words[0] in {"load", "remove"} else []
        return await asyncio.to_thread(run, [str(each) for each in (*words, "--agent", self.url, *secret)])

    def metric(self, name: str, **labels: str) -> float:
        return self.metrics.registry.get_sample_value(f"skvaller_{name}", labels) or 0

    def files(self, kind: str) -> list[Path]:
        return [each for each in (self.settings.push_dir / kind).rglob("*") if each.is_file()]


def descriptor(data: bytes, media_type: str = "application/octet-stream", **more) -> dict:
    return {"mediaType": media_type, "digest": str(Digest.of(data)), "size": len(data), **more}


def manifest(*layers: bytes, **more) -> bytes:
    document = {"config": descriptor(b"{}"), "layers": [descriptor(each) for each in layers]}
    return json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST} | document | more).encode()


def index(*manifests: bytes) -> bytes:
    listed = [descriptor(each, OCI_MANIFEST) for each in manifests]
    return json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed}).encode()


@asynccontextmanager
async def agents(directory: Path, count: int = 1, file: Path | None = None, keepers: int = 0, **flags):
    """Agents that have met. Started again in the same directory, they have the same disks.

    `keepers` is how many of them keep copies, if not all.
    """
    secret = directory / "secret"
    secret.touch(0o600)
    secret.write_text("a secret of at least thirty-two bytes, for tests")
    ports = free_ports(5 * count)
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True))
        )
        started = []
        for number in range(count):
            home = directory / f"n{number}"
            own = {"name": home.name, "secret_file": secret, "store": "oci-layout", "layout_dir": home / "layout"}
            own |= {"push": True, "push_dir": home / "pushed", "registries_dir": home / "certs.d", "grace_s": 1}
            own |= dict(zip(PORTS, ports[5 * number :], strict=False))
            own |= {"seeds": f"127.0.0.1:{ports[3]}"} if number else {}
            settings = load({name: str(value) for name, value in (own | flags).items()}, {}, file)
            started.append(await _start(stack, settings, session))

        async def met():
            await asyncio.gather(*(each.images() for each in started))  # it answers once it has joined
            return all(each.metric("gossip_members_normal") == count - 1 for each in started)

        await until(met)
        await until(
            lambda: all(len(each.replica.catalog.accepting) == (keepers or count) for each in started if each.replica)
        )
        yield started


async def _start(stack: AsyncExitStack, settings: Settings, session: aiohttp.ClientSession) -> Agent:
    metrics, stopping, listening = Metrics(), asyncio.Event(), asyncio.get_running_loop().create_future()
    live = LiveSettings(settings, lambda: settings, None, metrics.live())
    agent, bootstrap = await create_agent(live, metrics, stopping.is_set)
    services = await create_services(stack, agent)
    services.before_leaving.clear()  # the whole cluster stops, so a handover would only wait
    serving = asyncio.create_task(
        serve(agent, bootstrap, services, stopping=stopping, on_listening=listening.set_result)
    )
    stack.push_async_callback(lambda: serving)
    stack.callback(stopping.set)
    await asyncio.wait([serving, listening], return_when=asyncio.FIRST_COMPLETED)
    push = services.sources.push.service
    return Agent(settings, metrics, PushTokens(agent.secret).current, session, push and push.replica)
