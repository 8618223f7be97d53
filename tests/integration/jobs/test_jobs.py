"""Job agents with real clients, each in a network namespace that plays a pod."""

import asyncio
import base64
import itertools
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import aiohttp
import pytest

from gossip import ClusterSecret
from mirror.ci.downloads import DOWNLOADS_MAX
from mirror.core.oci import ACCEPT, Digest
from mirror.push.token import PushTokens
from tests.integration.agents import (
    MIRROR_PORT,
    ROUTER_PORT,
    SECRET,
    Agent,
    add_job_agent,
    all_agree,
    all_joined,
    start_agents,
)
from tests.lab import Login
from tests.lab.docker import CLASSIC, CONTAINERD_STORE, docker_host, docker_hub
from tests.lab.process import CommandError
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    from tests.lab import Image, Lab, Node, Registry

MEGABYTE = 1_000_000
PUSH_PORT = 29988
ALICE = Login("alice", "alices-password")
HUB_LOGIN = Login("builder", "hub-password", public=True)
TOKEN = PushTokens(ClusterSecret(SECRET)).current

pytestmark = pytest.mark.timeout(600)


async def start_cluster(lab: Lab, *registries: Registry, listed: str, rules: str = "") -> tuple[Agent, list[Agent]]:
    """A node's agent, and two job agents for the `listed` registries. `rules` apply to every registry."""
    [node], pods = await lab.add_nodes(1), await lab.add_machines(2)
    places = " ".join(f"{each.name}={each.url}{rules}" for each in registries)

    def agent(place: Node, *flags: str) -> Agent:
        push = ("--push", "true", "--push-dir", place.directory / "pushed", "--grace-s", "1")
        return Agent(place, f"{node.address}:{ROUTER_PORT}", registries, (*push, "--registries", places, *flags))

    job_flags = ("--job-registries", listed, "--store", "oci-layout", "--layout-bytes-max", "30M", "--layout-dir")
    first, *jobs = agents = [agent(node), *(agent(pod, *job_flags, str(pod.directory / "layout")) for pod in pods)]
    await asyncio.gather(*(each.start() for each in agents))
    await first.configure_containerd()
    await first.command(
        "configure", "--certs-dir", str(node.certs_d), "--registry", "skvaller.internal=http://127.0.0.1:29990"
    )
    await all_joined(agents)
    return first, jobs


@dataclass
class Service:
    """Stands in for a Service. Connections to the mirror port alternate between the agents, and are recorded."""

    mirror: str
    received: bytearray = field(default_factory=bytearray)


@asynccontextmanager
async def service(lab: Lab, agents: list[Agent]) -> AsyncIterator[Service]:
    made, turns, tasks = Service(f"{lab.gateway}:{MIRROR_PORT}"), itertools.cycle(agents), []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, record: bytearray) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                record += data
                writer.write(data)
                await writer.drain()
        writer.close()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.append((asyncio.current_task(), writer))
        answers, requests = await asyncio.open_connection(next(turns).node.address, MIRROR_PORT)
        await asyncio.gather(copy(reader, requests, made.received), copy(answers, writer, bytearray()))

    server = await asyncio.start_server(forward, lab.gateway, MIRROR_PORT)
    try:
        yield made
    finally:
        server.close()
        for _, writer in tasks:
            writer.transport.abort()
        await asyncio.gather(*(task for task, _ in tasks))


async def ask(agent: Agent, path: str, port: int = MIRROR_PORT, password: str = "") -> tuple[int, str]:
    """The status of a GET from another pod, and everything else in the response."""
    headers = {"Accept": ACCEPT}
    if password:
        headers["Authorization"] = f"Basic {base64.b64encode(f'{ALICE.username}:{password}'.encode()).decode()}"
    url = f"http://{agent.node.address}:{port}{path}"
    async with aiohttp.ClientSession() as session, session.get(url, headers=headers) as response:
        return response.status, f"{response.headers} {await response.read()!r}"


async def copy_image(pod: Node, name: str, number: int = 0) -> None:
    """Pull an image into an empty directory, from one place only."""
    target = f"dir:{pod.directory}/job-{number}"
    await pod.run("skopeo", "--insecure-policy", "copy", "-q", "--src-tls-verify=false", f"docker://{name}", target)


def layer_bytes(registry: Registry, image: Image) -> int:
    return sum(map(registry.bytes_sent, image.layers()))


async def test_docker_jobs_cost_one_copy_survive_a_rate_limit_and_deploy_without_a_registry(lab: Lab) -> None:
    hub = await lab.add_registry("docker.io", HUB_LOGIN)
    base, held = [await hub.publish(f"library/{name}:v1", [MEGABYTE, 9 * MEGABYTE]) for name in ("base", "held")]
    first, jobs = await start_cluster(lab, hub, listed="docker.io")
    await first.pull(held)
    push = f"{jobs[0].node.address}:{PUSH_PORT}"
    async with AsyncExitStack() as stack:
        certificate = await stack.enter_async_context(docker_hub(lab, hub))
        async with service(lab, jobs) as front:
            settings = {"registry-mirrors": [f"http://{front.mirror}"], "insecure-registries": [front.mirror, push]}
            dockers = [
                await stack.enter_async_context(docker_host(pod, engine, settings, certificate))
                for pod, engine in zip(await lab.add_machines(2), (CLASSIC, CONTAINERD_STORE), strict=True)
            ]

            async def run_jobs(image: str) -> None:
                """A pull and a build on each engine, each from an empty store. Docker 28 builds with BuildKit."""
                build = f"printf 'FROM {image}\\nLABEL a=b' | docker build --quiet -"
                clear = "docker system prune --all --force"
                await asyncio.gather(
                    *(each.run(f"docker pull {image} && {clear} && {build} && {clear}") for each in dockers)
                )

            for docker in dockers:
                await docker.run(f"echo {HUB_LOGIN.password} | docker login -u {HUB_LOGIN.username} --password-stdin")
            hub.forget()
            await asyncio.gather(
                run_jobs("base:v1"), *(copy_image(first.node, f"{front.mirror}/library/base:v1", n) for n in range(8))
            )
            assert base.size() <= layer_bytes(hub, base) < 1.01 * base.size()

            with hub.refusing(429, {}, only="GET .*/manifests/"):  # as Docker Hub's pull limit does
                await run_jobs("held:v1")
            assert layer_bytes(hub, held) < 0.01 * held.size()
            await all_agree([first, *jobs])
            with hub.refusing(429, {}):
                await run_jobs("base:v1")
                await run_jobs("held:v1")
            assert b"GET /v2/" in front.received
            assert b"authorization" not in front.received.lower()

        for number, docker in enumerate(dockers):
            name = f"skvaller.internal/app:build-{number}"
            # Nothing listens at the mirror's address now.
            await docker.run(f"printf 'FROM base:v1\\nLABEL build={number}' | docker build --tag {push}/{name} -")
            await docker.run(f"echo {TOKEN} | docker login -u ci --password-stdin {push} && docker push {push}/{name}")
            with hub.refusing(503, {}):
                await first.node.pull(name)
    for agent in jobs:
        assert await agent.metric("skvaller_suspected_deliveries_total") == 0


@pytest.mark.parametrize("rules", ["", ",authorize=upstream"], ids=["open", "protected"])
async def test_jobs_get_public_images_also_in_an_outage_and_nothing_else(lab: Lab, rules: str) -> None:
    hub, private = await lab.add_registry("docker.io", HUB_LOGIN), await lab.add_registry("private.test", ALICE)
    unlisted = await lab.add_registry("unlisted.test")
    public, secret = await hub.publish("library/base:v1"), await private.publish("team/app:v1")
    await unlisted.publish("team/app:v1")
    first, [one, two] = await start_cluster(lab, hub, private, unlisted, listed="docker.io,private.test", rules=rules)
    await first.pull(secret, auth=(ALICE.username, ALICE.password))
    await copy_image(first.node, f"{one.node.address}:{MIRROR_PORT}/library/base:v1")

    names = (
        "/v2/private.test/team/app/{}",
        "/v2/team/app/{}?ns=private.test",
        "/v2/library/base/{}",
        "/v2/team/app/{}",
    )
    objects = [f"{kind}/{digest}" for digest in secret.objects() for kind in ("manifests", "blobs")]
    paths = [name.format(each) for name in names for each in objects]

    async def assert_closed(status: int) -> None:
        for path in paths:
            answer = await ask(one, path, password=ALICE.password)
            assert (answer[0], "authenticate" in answer[1].lower()) == (status, False), path
        answer = await ask(one, "/v2/private.test/team/app/manifests/v1", password=ALICE.password)
        assert (answer[0], secret.root.digest.hex in answer[1]) == (status, False)

    await assert_closed(404)
    for path in ("/v2/unlisted.test/team/app/manifests/v1", "/v2/library/base/tags/list", "/-/api/node", "/-/"):
        assert (await ask(one, path))[0] == 404, path
    assert unlisted.exchanges == []

    # The second agent has never seen the image, and the first one's proofs have to do.
    await all_agree([first, one, two])
    await asyncio.gather(hub.stop(), private.stop())
    await copy_image(first.node, f"{two.node.address}:{MIRROR_PORT}/library/base:v1", 1)
    assert all((first.node.directory / "job-1" / layer.hex).exists() for layer in public.layers())
    await assert_closed(503)


async def test_the_push_port_needs_the_token_and_job_agents_are_not_nodes(lab: Lab) -> None:
    hub = await lab.add_registry("docker.io")
    image = await hub.publish("library/base:v1")
    first, [one, two] = await start_cluster(lab, hub, listed="docker.io,skvaller.internal")
    await first.node.run(
        *("skopeo", "--insecure-policy", "copy", "-q", "--dest-tls-verify=false", f"--dest-creds=ci:{TOKEN}"),
        *("--preserve-digests", f"oci:{image.layout}:library-base-v1"),
        f"docker://{one.node.address}:{PUSH_PORT}/skvaller.internal/app:v1",
    )
    await all_agree([first, one, two])
    for pushed in ("manifests/v1", f"blobs/{next(iter(image.layers()))}", "tags/list"):
        path = f"/v2/skvaller.internal/app/{pushed}"
        assert [(await ask(two, path, PUSH_PORT, each))[0] for each in ("", "wrong", TOKEN)] == [401, 401, 200]
        assert (await ask(two, path, MIRROR_PORT, TOKEN))[0] == 404
    assert (await ask(two, "/v2/docker.io/library/base/manifests/v1", PUSH_PORT, TOKEN))[0] == 404

    assert [await each.metric("skvaller_job_agent") for each in (first, one, two)] == [0, 1, 1]
    assert (await first.command("members")).count("(job agent)") == 2

    async def only_the_node_holds_it() -> bool:
        return [each["holders"] for each in (await first.ask("pushed"))["images"]] == [[first.node.name]]

    await until(only_the_node_holds_it, 120)
    assert "1 of 1" in await first.command(
        "prefetch", image.name, "--wait", "--secret-file", str(first.node.directory / "secret")
    )
    try:
        findings = await one.command("doctor")
    except CommandError as error:  # a busy machine causes warnings
        findings = str(error)
    assert "It is a job agent" in findings
    assert "containerd" not in findings

    # Three times the size of the store.
    for number in range(3):
        await hub.publish(f"library/large:v{number}", [9 * MEGABYTE] * 3)
        await copy_image(first.node, f"{one.node.address}:{MIRROR_PORT}/library/large:v{number}", number)
    assert sum(file.stat().st_size for file in (one.node.directory / "layout").glob("blobs/*/*")) <= 30 * MEGABYTE


@dataclass
class Flood:
    """Jobs that ask one job agent for layers. `slow` ones stop reading after the status, and others ask forever."""

    address: str
    stack: AsyncExitStack
    served: int = 0

    async def slow(self, repository: str, layers: Iterable[Digest]) -> list[int]:
        """Two clients for each layer, of which one asks for a range. Returns their statuses."""
        requests = itertools.product(layers, ("", "Range: bytes=1-\r\n"))
        return await asyncio.gather(*(self._stall(f"/v2/{repository}/blobs/{each}", more) for each, more in requests))

    async def _stall(self, path: str, header: str) -> int:
        loop, client = asyncio.get_running_loop(), self.stack.enter_context(socket.socket())
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setblocking(False)
        await loop.sock_connect(client, (self.address, MIRROR_PORT))
        await loop.sock_sendall(client, f"GET {path} HTTP/1.1\r\nHost: jobs\r\n{header}\r\n".encode())
        return int((await loop.sock_recv(client, 12)).split()[1])

    async def fast(self, repository: str, layer: Digest) -> None:
        async with aiohttp.ClientSession(f"http://{self.address}:{MIRROR_PORT}") as session:
            while True:
                async with session.get(f"/v2/{repository}/blobs/{layer}") as response:
                    assert layer.matches(await response.read())
                    self.served += 1
                await asyncio.sleep(0.2)


async def test_a_flood_of_jobs_does_not_starve_the_nodes_pulls(lab: Lab) -> None:
    hub = await lab.add_registry("docker.io")
    # The layers are larger than the sockets' buffers, and outnumber the holder's slots. The last one fits no cache.
    held = await hub.publish("library/held:v1", [16 * MEGABYTE] * 5 + [45 * MEGABYTE])
    new = await hub.publish("library/new:v1", [MEGABYTE, 16 * MEGABYTE])
    holder, other = agents = await start_agents(await lab.add_nodes(2), hub)
    await holder.pull(held)
    small = ("--layout-bytes-max", "40M", "--spool-bytes-max", "40M")
    jobs = await add_job_agent(lab, agents, f"{hub.name}={hub.url}", *small)
    *layers, largest = sorted(held.layers(), key=held.layers().get)
    hub.forget()

    async def holder_is_idle() -> bool:
        return await holder.metric("skvaller_uploads") == 0

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        flood = Flood(jobs.node.address, stack)
        stalling, slots = tasks.create_task(flood.slow("library/held", layers)), [0.0]
        while not stalling.done():
            slots.append(await holder.metric("skvaller_uploads"))
        assert max(slots) <= DOWNLOADS_MAX < await holder.metric("skvaller_upload_slots")
        assert await holder.metric("skvaller_refused_requests_total", reason="slots") == 0
        assert stalling.result() == [200, 206] * len(layers)
        assert await flood.slow("library/held", [largest]) == [200, 206]
        await until(holder_is_idle, 20)  # although no client has read its layer

        loops = [tasks.create_task(flood.fast("library/held", each)) for each in layers]
        await other.node.pull(held.name)
        pulls = [agent.node.pull(new.name) for agent in agents]
        statuses, *_ = await asyncio.gather(flood.slow("library/new", new.layers()), *pulls)
        assert statuses == [200, 206] * 2
        await until(lambda: flood.served >= len(layers))
        for each in loops:
            each.cancel()
    assert sum(map(hub.bytes_sent, layers)) < 0.01 * held.size()
    assert layer_bytes(hub, new) < 1.05 * new.size()


@pytest.mark.release
async def test_one_docker_pushes_four_images_of_twelve_layers_at_once(lab: Lab) -> None:
    first, [agent, _] = await start_cluster(lab, await lab.add_registry("docker.io"), listed="docker.io")
    [pod], push = await lab.add_machines(1), f"{agent.node.address}:{PUSH_PORT}"
    names = [f"skvaller.internal/app-{number}:v1" for number in range(4)]
    layers = "for n in $(seq 12); do head -c 3000000 /dev/urandom > $n; echo COPY $n /; done"
    async with docker_host(pod, CONTAINERD_STORE, {"insecure-registries": [push]}) as docker:
        for name in names:
            write = f"cd $(mktemp -d) && (echo FROM scratch; {layers}) > Dockerfile"
            await docker.run(f"{write} && docker build --quiet --tag {push}/{name} .")
        await docker.run(f"echo {TOKEN} | docker login -u ci --password-stdin {push}")
        await asyncio.gather(*(docker.run(f"docker push {push}/{name}") for name in names))
    assert await agent.metric("skvaller_refused_requests_total", reason="busy") == 0
    await asyncio.gather(*map(first.node.pull, names))
