"""Builds a small cluster from a seed, reads the outage check for each image, and compares it with real pulls.

The images share layers, and come from an open and a protected registry. Some holders discard layers, and some of those
pin them. An image reaches a holder by a pull or an import, or its pull fails or is interrupted.
"""

import asyncio
import gzip
import io
import json
import random
import tarfile
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Digest
from mirror.pull.policy import TAG_MOMENT_S
from mirror.push.archives.compression import zstd
from tests.integration.agents import ROOT, ROUTER_PORT, Agent, all_agree, all_joined, all_see
from tests.lab import Lab, Node, PullError
from tests.lab.images import HERE
from tests.lab.process import CommandError
from tests.lab.registry import Login
from tests.waiting import until

OPEN, PROTECTED, LOGIN = "open.test", "corp.test", ("robot", "secret")
RULES = f'[registries."{PROTECTED}"]\nauthorize = "upstream"\nunreachable = "open"\n'
EMPTY_TAR, EMPTY_GZIP = bytes(1024), bytes.fromhex("1f8b08000000000000ff621805a360148c5800080000ffff2eafb5ef00040000")
"""BuildKit's empty layer, unpacked and as registries have it."""
PAGES = {"text/html": "<html>Welcome</html>", "application/json": '{"login": true}', "application/xml": "<Error/>"}

KEEPS, PINS, DISCARDS = "keeps", "pins", "discards"
FORMS = {"gzip": 6, "zstd": 1, "two platforms": 2, "gzip and zstd": 2}
FIRST_EVENTS = {"pull": 8, "load": 1, "failed_pull": 1, "interrupted_pull": 1}
LATER_EVENTS = {"pull": 3, "web_page": 2, "load": 1, "failed_pull": 1, "interrupted_pull": 1, "removal": 1}


def _draw(dice: random.Random, weights: dict[str, int]) -> str:
    return dice.choices(list(weights), list(weights.values()))[0]


def _tar(files: dict[str, bytes]) -> bytes:
    with tarfile.open(fileobj=(out := io.BytesIO()), mode="w") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return out.getvalue()


def new_layer(dice: random.Random) -> bytes:
    return _tar({dice.randbytes(4).hex(): dice.randbytes(dice.choice((1_000, 100_000, 100_000, 300_000)))})


class BuiltImage:
    """An image of these unpacked `layers`, in one of the `FORMS`. `story` says what has happened to it."""

    def __init__(self, name: str, form: str, layers: list[bytes]) -> None:
        self.name, self.form, self.story = name, form, []
        self.registry, _, self.path = name.partition("/")
        self.blobs: dict[Digest, bytes] = {}
        entries = self.entries = [self._manifest(layers, "zstd" if form == "zstd" else "gzip", HERE)]
        manifest = json.loads(self.blobs[Digest.parse(entries[0]["digest"])])
        self.image_id, self.last_layer = manifest["config"]["digest"], manifest["layers"][-1]["digest"]
        if form == "gzip and zstd":
            entries.append(self._manifest(layers, "zstd", HERE))
        elif form == "two platforms":
            entries.append(self._manifest([_tar({"other": name.encode()})], "gzip", "s390x"))
        self.root = self._document(OCI_INDEX, manifests=entries) if entries[1:] else entries[0]

    def layout(self) -> dict[str, bytes]:
        """The files of an OCI layout, in which the image has the tag `image`."""
        names = {"io.containerd.image.name": self.name, "org.opencontainers.image.ref.name": "image"}
        index = {"schemaVersion": 2, "manifests": [self.root | {"annotations": names}]}
        files = {f"blobs/sha256/{digest.hex}": data for digest, data in self.blobs.items()}
        return files | {"index.json": json.dumps(index).encode(), "oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}

    def _manifest(self, layers: list[bytes], compression: str, architecture: str) -> dict:
        def compress(data: bytes) -> bytes:
            if compression == "zstd":
                return zstd.compress(data)
            return EMPTY_GZIP if data == EMPTY_TAR else gzip.compress(data, 1, mtime=0)

        platform = {"os": "linux", "architecture": architecture}
        config = platform | {"rootfs": {"type": "layers", "diff_ids": [str(Digest.of(each)) for each in layers]}}
        return self._document(
            OCI_MANIFEST,
            config=self._add("application/vnd.oci.image.config.v1+json", json.dumps(config).encode()),
            layers=[self._add(f"application/vnd.oci.image.layer.v1.tar+{compression}", compress(e)) for e in layers],
        ) | {"platform": platform}

    def _document(self, media_type: str, **fields) -> dict:
        return self._add(media_type, json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode())

    def _add(self, media_type: str, data: bytes) -> dict:
        self.blobs[Digest.of(data)] = data
        return {"mediaType": media_type, "digest": str(Digest.of(data)), "size": len(data)}


@dataclass
class Outcome:
    """The number of images that were tried and that were green, and a line for each wrong result of the check."""

    tried: int = 0
    green: int = 0
    wrongly_green: list[str] = field(default_factory=list)
    wrongly_red: list[str] = field(default_factory=list)
    wrong_tags: list[str] = field(default_factory=list)
    """The tags that the cluster resolves to something other than their image."""
    mixed_runtimes: list[str] = field(default_factory=list)
    """Wrongly green by a stated limit: the fresh node fetches an index's second entry, and no holder's runtime does."""

    def __str__(self) -> str:
        lines = [f"{self.tried} images, {self.green} green"]
        lines += [f"wrongly green: {each}" for each in self.wrongly_green]
        lines += [f"wrong tag: {each}" for each in self.wrong_tags]
        lines += [f"wrongly green, as Limits states: {each}" for each in self.mixed_runtimes]
        return "\n".join(lines + [f"wrongly red: {each}" for each in self.wrongly_red])


class Cluster:
    """Holders of the given kinds, and the `fresh` node, which has no images. Each event is one of its methods."""

    def __init__(self, lab: Lab, stack: AsyncExitStack, dice: random.Random) -> None:
        self.lab, self.stack, self.dice = lab, stack, dice
        self.page: str | None = None
        self._seen_by_fresh: set[Digest] = set()

    async def start(self, kinds: list[str], rules: str, code: Path = ROOT) -> None:
        lab = self.lab
        self.registries = {
            OPEN: await lab.add_registry(OPEN),
            PROTECTED: await lab.add_registry(PROTECTED, Login(*LOGIN)),
        }
        site, nodes = await self._start_web_site(), await lab.add_machines(len(kinds) + 1)
        (lab.directory / "rules.toml").write_text(rules)
        seeds, self.agents = ",".join(f"{each.address}:{ROUTER_PORT}" for each in nodes), []
        for node, kind in zip(nodes, [*kinds, KEEPS], strict=True):
            node.configure(discard_unpacked_layers=kind != KEEPS)
            # As with MicroK8s and kubespray, containerd's last resort is a web site.
            hosts = f'server = "{site}"\n[host."{self.registries[OPEN].url}"]\ncapabilities = ["pull", "resolve"]\n'
            (node.certs_d / OPEN / "hosts.toml").write_text(hosts)
            pins = ("--containerd-pin-bytes-max", "1GB") * (kind == PINS)
            flags = ("--config", lab.directory / "rules.toml", "--disk-free-min", "0", "--grace-s", "0", *pins)
            self.agents.append(Agent(node, seeds, list(self.registries.values()), flags, code))
        await asyncio.gather(*(node.start() for node in nodes), *(agent.start() for agent in self.agents))
        for agent in self.agents:
            await agent.configure_containerd()
        await all_joined(self.agents)
        self.holders, self.fresh = nodes[:-1], self.agents[-1]

    async def _start_web_site(self) -> str:
        async def respond(_request: web.BaseRequest) -> web.Response:
            return (
                web.Response(text=PAGES[self.page], content_type=self.page) if self.page else web.Response(status=503)
            )

        runner = web.ServerRunner(web.Server(respond, access_log=None), shutdown_timeout=0.1)
        await runner.setup()
        self.stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, self.lab.gateway, 0).start()
        return f"http://{self.lab.gateway}:{runner.addresses[0][1]}"

    async def publish(self, image: BuiltImage) -> None:
        layout = self.lab.directory / "layouts" / image.path.replace(":", "-")
        (layout / "blobs" / "sha256").mkdir(parents=True)
        for name, data in image.layout().items():
            (layout / name).write_bytes(data)
        await self.registries[image.registry].push(layout, "image", image.path)

    async def pull(self, node: Node, image: BuiltImage) -> None:
        await node.pull(image.name, auth=LOGIN if image.registry == PROTECTED else None)

    async def load(self, node: Node, image: BuiltImage) -> None:
        (file := node.directory / "import.tar").write_bytes(_tar(image.layout()))
        await node.ctr("images", "import", str(file))

    async def failed_pull(self, node: Node, image: BuiltImage) -> None:
        """The registry lacks the last layer. The pull works all the same if a node has that."""
        with self.registries[image.registry].refusing(404, {}, only=f".*{image.last_layer}"), suppress(PullError):
            await self.pull(node, image)

    async def interrupted_pull(self, node: Node, image: BuiltImage) -> None:
        """The pod is deleted once the node has the image's first object."""
        self.registries[image.registry].be_away(0.2)
        pull = asyncio.create_task(self.pull(node, image))
        await until(lambda: pull.done() or Digest.parse(image.root["digest"]) in node.content())
        pull.cancel()
        await asyncio.gather(pull, return_exceptions=True)
        self.registries[image.registry].be_away(0)

    async def web_page(self, node: Node, image: BuiltImage) -> None:
        """The registry lacks the tag for a moment, so containerd goes on to the web site."""
        await asyncio.sleep(3 * TAG_MOMENT_S)  # earlier releases reuse the registry's answer for a moment
        self.page = self.dice.choice(list(PAGES))
        with self.registries[image.registry].refusing(404, {}, only=".*/manifests/v1"), suppress(PullError):
            await self.pull(node, image)
        self.page = None

    async def removal(self, node: Node, image: BuiltImage) -> None:
        await node.remove(image.name)

    async def check(self, agent: Agent, images: list[BuiltImage]) -> dict[str, dict]:
        """Return the check's row for each image."""
        await self._settle(agent, images)

        async def complete() -> dict | None:
            report = await agent.ask(f"running?images={','.join(image.name for image in images)}")
            return None if report["unchecked"] else report

        return {row["name"]: row for row in (await until(complete))["images"]}

    async def begin_outage(self, images: list[BuiltImage]) -> None:
        """Stop the registries. The holders' agents restart, because they serve unused downloads for some minutes."""
        await asyncio.gather(*map(_restart, self.agents[:-1]), *(each.stop() for each in self.registries.values()))
        await all_joined(self.agents)
        await self._settle(self.fresh, images)

    async def _settle(self, agent: Agent, images: list[BuiltImage]) -> None:
        """Wait until an agent knows what the nodes have."""
        for node in self.holders:
            await node.collect_garbage()
        contents = {node.name: node.content() for node in self.holders}
        for digest in {digest for image in images for digest in image.blobs}:
            await all_see([agent], [digest], *(name for name, content in contents.items() if digest in content))
        await all_agree(self.agents)

    async def pull_on_fresh_node(self, image: BuiltImage) -> str:
        """Return why one attempt fails, or "". Nothing of it stays on the node or in its agent."""
        node = self.fresh.node
        # An agent can keep a small blob of an earlier pull for minutes, which would hide that no node can serve it.
        if not self._seen_by_fresh.isdisjoint(image.blobs):
            await _restart(self.fresh)
            await all_joined(self.agents)
            await self._settle(self.fresh, [image])
            self._seen_by_fresh.clear()
        self._seen_by_fresh.update(image.blobs)
        try:
            await self.pull(node, image)
        except PullError as error:
            return str(error)
        else:
            assert (await node.images())[image.name] == image.image_id
            return ""
        finally:
            await until(self._empty_fresh_node)

    async def _empty_fresh_node(self) -> bool:
        node = self.fresh.node
        for kind in ("images", "leases"):
            if names := (await node.ctr(kind, "list", "--quiet")).split():
                with suppress(CommandError):  # a failed pull removes its own lease, and the caller repeats this
                    await node.ctr(kind, "rm", *names)
        await node.collect_garbage()
        return not node.content()


async def _restart(agent: Agent) -> None:
    await agent.process.stop()
    await agent.start()


class Story(NamedTuple):
    """The kind of each holder, the images, and the events with the number of their holder."""

    kinds: list[str]
    images: list[BuiltImage]
    events: list[tuple[str, int, BuiltImage]]


def draw_story(dice: random.Random, holders: int, count: int) -> Story:
    kinds = [KEEPS, *(dice.choice((KEEPS, PINS, PINS, DISCARDS)) for _ in range(holders - 1))]
    bases, images = [new_layer(dice) for _ in range(max(2, count // 4))], []
    for number in range(count):
        layers = [dice.choice(bases) if dice.random() < 0.6 else new_layer(dice)]
        layers += [EMPTY_TAR] * (dice.random() < 0.4) + [dice.choice(bases)] * (dice.random() < 0.1) + [new_layer(dice)]
        name = f"{dice.choice((OPEN, OPEN, PROTECTED))}/team/app{number}:v1"
        images.append(BuiltImage(name, _draw(dice, FORMS), layers))
    events = [(_draw(dice, FIRST_EVENTS), image) for image in images]
    events += [(_draw(dice, LATER_EVENTS), image) for image in dice.choices(images, k=count * 2 // 3)]
    return Story(kinds, images, [(event, dice.randrange(holders), image) for event, image in events])


async def compare(lab: Lab, seed: int, holders: int, count: int, code: Path = ROOT) -> Outcome:
    """Compare the check with the pulls of `count` images. Every fourth seed protects no registry."""
    dice, outcome = random.Random(seed), Outcome(count)
    kinds, images, events = draw_story(dice, holders, count)
    async with AsyncExitStack() as stack:
        cluster = Cluster(lab, stack, dice)
        await cluster.start(kinds, RULES * (seed % 4 != 3), code)
        await asyncio.gather(*map(cluster.publish, images))
        for event, holder, image in events:
            image.story.append(f"{event} on {cluster.holders[holder].name} ({kinds[holder]})")
            await getattr(cluster, event)(cluster.holders[holder], image)
        rows = await cluster.check(dice.choice(cluster.agents), images)
        await cluster.begin_outage(images)
        held = set().union(*(node.content() for node in cluster.holders))
        for image in images:
            row, failure = rows[image.name], await cluster.pull_on_fresh_node(image)
            line = f"{image.name}, {image.form}; {', '.join(image.story)}: {failure or row['risk']}"
            outcome.green += row["covered"]
            if row["resolves_to"] not in {None, image.root["digest"]}:
                outcome.wrong_tags.append(line)
            if row["covered"] and failure:
                is_stated = image.form == "gzip and zstd" and Digest.parse(image.entries[1]["digest"]) not in held
                (outcome.mixed_runtimes if is_stated else outcome.wrongly_green).append(line)
            elif not (row["covered"] or failure):
                outcome.wrongly_red.append(line)
    return outcome
