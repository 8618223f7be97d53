"""Compares pulls through the mirror with direct pulls, under conditions that could make the mirror slower.

    python -m tests.benchmark.never_slower [--only NAME,NAME] [--cpu SHARE] [--commit COMMIT] [--beside COMMIT] [--logs]

Each condition gets a new lab with real containerds. A node without an agent and a node with one pull images of the same
size from the same servers, one after the other. The budget is 1.25 times the direct pull plus 2 s. `copies` is what the
registry's storage sent during the pull through the mirror.

A busy node's agent is limited to `--cpu` of a core by a control group, and its containerd is not. The default is the
chart's CPU request. The registry has TLS in those conditions, because decrypting takes most of an agent's CPU.

Needs root, nginx and the lab's tools. Exits with 1 if a condition misses its budget.
"""

import argparse
import asyncio
import json
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import trustme
import yaml

from mirror.p2p.coordination.claims import YOUNG_S
from mirror.p2p.peers.upload_slots import WAIT_S
from tests.integration.agents import ROOT, Agent, all_see, start_agents
from tests.integration.ordinary import CHECKOUT, code_of
from tests.lab import Image, Lab, Node, PullError
from tests.lab.control_group import cpu_share
from tests.lab.process import run
from tests.waiting import until

MB = 1_000_000
FACTOR, EXTRA_S = 1.25, 2.0
PULL_S_MAX = 60
NGINX = """
daemon off; master_process off; user root; pid {home}/pid; events {{}}
http {{
  access_log off; sendfile on; proxy_temp_path {home}/temporary; proxy_max_temp_file_size {buffered};
  proxy_cache_path {home}/cache keys_zone=blobs:1m use_temp_path=off;
  map $connection:$http_range $tenth_is_slow {{ "~9:bytes=[1-9]" 50k; default 15m; }}
  server {{ {listen} {blobs} location / {{ proxy_pass {behind}; {rules} }} }}
}}
"""


@dataclass
class Result:
    direct_s: float
    mirror_s: float
    copies: float

    @property
    def budget_s(self) -> float:
        return FACTOR * self.direct_s + EXTRA_S


class Scene:
    """The registry's `storage` is an nginx on its own machine, whose link can be limited. Others may be in front."""

    def __init__(self, lab: Lab, options: argparse.Namespace) -> None:
        self.lab, self.options = lab, options
        self.agents: list[Agent] = []
        self._numbers = count()
        self._authority = trustme.CA()

    async def start_registry(self, *, tls: bool = False) -> str:
        """Start the registry and its storage, and return the storage's URL."""
        self.registry = await self.lab.add_registry()
        host, port = self.registry.address.split(":")
        # This port bypasses the lab's counting proxy, which is slow.
        url = await self.add_nginx(f"http://{host}:{int(port) + 1}", tls=tls)
        self.storage = self.lab.nodes[-1]
        return url

    async def add_nginx(
        self, behind: str, rules: str = "", *, blobs: str = "", buffered: str = "0", tls: bool = False
    ) -> str:
        [machine] = await self.lab.add_machines(1)
        home, listen = machine.directory, "listen 5000;"
        if tls:
            self._authority.issue_cert(machine.address).private_key_and_cert_chain_pem.write_to_path(home / "tls.pem")
            listen = f"listen 5000 ssl; ssl_certificate {home}/tls.pem; ssl_certificate_key {home}/tls.pem;"
        (home / "nginx.conf").write_text(
            NGINX.format(home=home, listen=listen, behind=behind, rules=rules, blobs=blobs, buffered=buffered)
        )
        process = machine.process("nginx", ["nginx", "-e", "stderr", "-c", home / "nginx.conf"])
        await process.start()
        await process.listening(machine.address, 5000)
        return f"{'https' if tls else 'http'}://{machine.address}:5000"

    async def start_nodes(self, url: str, agents: int, direct: int = 1, flags: tuple[str, ...] = ()) -> None:
        """Start `direct` nodes without an agent, and others with one. All pull a tiny image from `url`."""
        self.direct, nodes = await self.lab.add_machines(direct), await self.lab.add_machines(agents)
        for node in (*self.direct, *nodes):
            node.add_registry(self.registry.name, url)
            self._authority.cert_pem.write_to_path(node.directory / "trusted.pem")
            node.environment |= {"SSL_CERT_FILE": str(node.directory / "trusted.pem")}
            node.configure()
        await asyncio.gather(*(node.start() for node in (*self.direct, *nodes)))
        registry = SimpleNamespace(name=self.registry.name, url=url)
        flags += ("--registries-dir", str(self.direct[0].certs_d))
        self.agents = await start_agents(nodes, registry, extra=flags, code=code_of(self.options.commit))
        warm = await self.publish(0.01)
        await asyncio.gather(asyncio.sleep(YOUNG_S), *(node.pull(warm.name) for node in (*self.direct, *nodes)))

    async def publish(self, megabytes: float, layers: int = 1) -> Image:
        return await self.registry.publish(f"lib/app{next(self._numbers)}:v1", [int(megabytes * MB)] * layers)

    async def place(self, image: Image, *holders: Agent) -> None:
        for holder in holders:
            await holder.node.pull(image.name)
        await all_see(self.agents, image.layers(), *(holder.node.name for holder in holders))

    async def compare(self, direct: Image, *mirrored: Image) -> Result:
        """Pull directly, and then on the first agent's node. The slowest of the `mirrored` images counts."""
        direct_s = await self.direct[0].pull(direct.name, timeout_s=PULL_S_MAX)
        before = await self.sent_bytes()
        mirror_s = max([await timed_pull(self.agents[0].node, image) for image in mirrored])
        return Result(direct_s, mirror_s, (await self.sent_bytes() - before) / sum(each.size() for each in mirrored))

    async def compare_new_images(self, megabytes: int) -> Result:
        """Each side gets its own image, so that no cache has seen it."""
        return await self.compare(await self.publish(megabytes), await self.publish(megabytes))

    async def sent_bytes(self) -> int:
        [link] = json.loads(await self.storage.run("ip", "-json", "-statistics", "link", "show", "eth0"))
        return link["stats64"]["tx"]["bytes"]


async def timed_pull(node: Node, image: Image) -> float:
    """Return infinity if the pull fails or times out."""
    try:
        return await node.pull(image.name, timeout_s=PULL_S_MAX)
    except PullError as error:
        print(f"{node.name} cannot pull {image.name}: {error}", file=sys.stderr)
        return float("inf")


@asynccontextmanager
async def pulling(node: Node, *images: Image) -> AsyncGenerator[None]:
    """Keep pulls running in the background. The block starts when the node has received 3 MB."""
    before, pulls = received_bytes(node), [asyncio.create_task(node.pull(each.name, timeout_s=600)) for each in images]
    try:
        await until(lambda: received_bytes(node) > before + 3 * MB)
        yield
    finally:
        for pull in pulls:
            pull.cancel()
        await asyncio.gather(*pulls, return_exceptions=True)


def received_bytes(node: Node) -> int:
    return int(Path(f"/sys/class/net/{node.link}/statistics/tx_bytes").read_text())


def token_bucket(bytes_per_s: int) -> tuple[str, ...]:
    return "tbf", "rate", f"{bytes_per_s}bps", "burst", str(max(100_000, bytes_per_s // 100)), "latency", "50ms"


async def limit_uplink(node: Node, bytes_per_s: int) -> None:
    await node.run("tc", "qdisc", "replace", "dev", "eth0", "root", *token_bucket(bytes_per_s))


async def limit_downlink(node: Node, bytes_per_s: int) -> None:
    await run("tc", "qdisc", "replace", "dev", node.link, "root", *token_bucket(bytes_per_s))


async def ranges_from_start(scene: Scene) -> Result:
    """the registry reads from byte 0 for each range"""
    rules = 'proxy_set_header Range ""; proxy_force_ranges on; limit_rate 15m;'
    await scene.start_nodes(await scene.add_nginx(await scene.start_registry(), rules), 1)
    await limit_uplink(scene.storage, 100 * MB)
    return await scene.compare_new_images(150)


async def cold_cache(scene: Scene) -> Result:
    """a cold nginx cache"""
    rules = "proxy_cache blobs; proxy_cache_valid 200 1d;"
    await scene.start_nodes(await scene.add_nginx(await scene.start_registry(), rules, buffered="1024m"), 1)
    await limit_uplink(scene.storage, 10 * MB)
    return await scene.compare_new_images(80)


async def slow_connection(scene: Scene) -> Result:
    """one connection in ten is throttled"""
    # A download always starts on a good connection. Otherwise the direct pull would sometimes never end.
    storage = await scene.start_registry()
    blob_store = await scene.add_nginx(storage, "limit_rate $tenth_is_slow;")
    redirect = f"location ~ /blobs/sha256 {{ return 307 {blob_store}$request_uri; }}"
    await scene.start_nodes(await scene.add_nginx(storage, blobs=redirect), 1)
    return await scene.compare_new_images(150)


async def slow_holder(scene: Scene, megabytes: int = 70, layers: int = 1) -> Result:
    """the only holder sends 2 MB/s"""
    await scene.start_nodes(await scene.start_registry(), 2)
    await limit_uplink(scene.storage, 20 * MB)
    image, holder = await scene.publish(megabytes, layers), scene.agents[1]
    await scene.place(image, holder)
    await limit_uplink(holder.node, 2 * MB)
    return await scene.compare(image, image)


async def slow_holder_of_layers(scene: Scene) -> Result:
    """the same, with six layers of 12 MB"""
    return await slow_holder(scene, 12, 6)


async def busy_holder(scene: Scene) -> Result:
    """a slow node pulls six layers from the only holder"""
    await scene.start_nodes(await scene.start_registry(), 3)
    _, holder, slow = scene.agents
    image, large = await scene.publish(2, 9), [await scene.publish(30, 3) for _ in range(2)]
    for each in (image, *large):
        await scene.place(each, holder)
    await limit_uplink(scene.storage, 20 * MB)
    await limit_downlink(slow.node, 4 * MB)
    async with pulling(slow.node, *large):
        await asyncio.sleep(2 * WAIT_S + 2)  # by now even a layer that found no slot has earned one
        return await scene.compare(image, image)


async def slow_leader(scene: Scene) -> Result:
    """the leader of a large zone receives 1.5 MB/s"""
    await scene.start_nodes(await scene.start_registry(), 2, flags=("--chains", "false"))
    image, (follower, leader) = await scene.publish(100), scene.agents
    await limit_uplink(scene.storage, 20 * MB)
    await limit_downlink(leader.node, 3 * MB // 2)
    direct_s, before = await timed_pull(scene.direct[0], image), await scene.sent_bytes()
    async with pulling(leader.node, image):
        mirror_s = await timed_pull(follower.node, image)
    return Result(direct_s, mirror_s, (await scene.sent_bytes() - before) / image.size())


async def slow_downloader(scene: Scene) -> Result:
    """the node's own link carries 3 MB/s, with two holders"""
    await scene.start_nodes(await scene.start_registry(), 3)
    image = await scene.publish(12, 6)
    await scene.place(image, *scene.agents[1:])
    for node in (scene.direct[0], scene.agents[0].node):
        await limit_downlink(node, 3 * MB)
    return await scene.compare(image, image)


async def many_layers(scene: Scene) -> Result:
    """30 new layers of 4 MB"""
    await scene.start_nodes(await scene.start_registry(), 2)
    return await scene.compare(await scene.publish(4, 30), await scene.publish(4, 30))


async def slow_and_fast_holder(scene: Scene) -> Result:
    """one of two holders sends 2 MB/s (slowest of 5)"""
    await scene.start_nodes(await scene.start_registry(), 3)
    images = [await scene.publish(30) for _ in range(5)]  # the choice of a holder is random
    for image in images:
        await scene.place(image, *scene.agents[1:])
    await limit_uplink(scene.agents[1].node, 2 * MB)
    return await scene.compare(images[0], *images)


async def busy_node(scene: Scene) -> Result:
    """a busy node pulls alone"""
    await scene.start_nodes(await scene.start_registry(tls=True), 1)
    images = await scene.publish(250), await scene.publish(250)
    with cpu_share(scene.agents[0].process.pid, scene.options.cpu):
        return await scene.compare(*images)


async def busy_leader(scene: Scene) -> Result:
    """an idle node follows a busy one (slower of both)"""
    await scene.start_nodes(await scene.start_registry(tls=True), 2, direct=2)
    image, (idle, busy) = await scene.publish(250), scene.agents
    # Two nodes share this machine's cores, so the baseline needs two as well.
    direct_s = max(await asyncio.gather(*(timed_pull(node, image) for node in scene.direct)))
    before = await scene.sent_bytes()

    async def is_downloading() -> bool:
        return await scene.sent_bytes() > before + MB

    with cpu_share(busy.process.pid, scene.options.cpu):
        leading = asyncio.create_task(timed_pull(busy.node, image))
        await until(is_downloading)
        mirror_s = max(await timed_pull(idle.node, image), await leading)
    return Result(direct_s, mirror_s, (await scene.sent_bytes() - before) / image.size())


async def healthy_peer(scene: Scene) -> Result:
    """a healthy peer"""
    await scene.start_nodes(await scene.start_registry(), 2)
    image = await scene.publish(100)
    await scene.place(image, scene.agents[1])
    return await scene.compare(image, image)


async def near_registry(scene: Scene) -> Result:
    """a fast registry nearby"""
    await scene.start_nodes(await scene.start_registry(), 2)
    return await scene.compare_new_images(100)


CONDITIONS = (
    ranges_from_start,
    cold_cache,
    slow_connection,
    slow_holder,
    slow_holder_of_layers,
    busy_holder,
    slow_leader,
    slow_downloader,
    many_layers,
    slow_and_fast_holder,
    busy_node,
    busy_leader,
    healthy_peer,
    near_registry,
)


async def measure(condition: Callable[[Scene], Awaitable[Result]], options: argparse.Namespace) -> Result:
    async with Lab.open() as lab:
        scene = Scene(lab, options)
        result = await condition(scene)
        for agent in scene.agents if options.logs else ():
            print(agent.node.name, agent.process.log(), sep="\n", file=sys.stderr)
    return result


def print_row(name: str, result: Result) -> None:
    times = " | ".join(f"{seconds:.1f} s" for seconds in (result.mirror_s, result.direct_s, result.budget_s))
    verdict = "ok" if result.mirror_s <= result.budget_s else "OVER"
    print(f"| {name} | {times} | {result.copies:.2f} | {verdict} |", flush=True)


async def main(options: argparse.Namespace) -> bool:
    print("| condition | with the mirror | without | budget | copies | |\n|---|---|---|---|---|---|", flush=True)
    all_ok = True
    for condition in CONDITIONS:
        if options.only and condition.__name__ not in options.only.split(","):
            continue
        result = await measure(condition, options)
        all_ok &= result.mirror_s <= result.budget_s
        print_row(condition.__doc__, result)
        if options.beside:
            baseline = argparse.Namespace(**vars(options) | {"commit": options.beside})
            print_row(f"the same with {options.beside}", await measure(condition, baseline))
    return all_ok


def requested_cpu() -> float:
    """The chart's CPU request, in cores."""
    request = str(yaml.safe_load((ROOT / "k8s/chart/values.yaml").read_text())["resources"]["requests"]["cpu"])
    return int(request.removesuffix("m")) / 1000 if request.endswith("m") else float(request)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help=f"some of: {', '.join(each.__name__ for each in CONDITIONS)}")
    parser.add_argument("--cpu", type=float, default=requested_cpu(), help="a busy agent's share of a core")
    parser.add_argument("--commit", default=CHECKOUT, help="run the agents of this commit")
    parser.add_argument("--beside", metavar="COMMIT", help="repeat each condition with the agents of this commit")
    parser.add_argument("--logs", action="store_true", help="print the agents' logs")
    sys.exit(not asyncio.run(main(parser.parse_args())))
