"""Serves the real local API and page for a simulated cluster of many nodes, whose state is put into one replica.

`python -m tests.page.thousand` serves it for viewing in a browser.
"""

import asyncio
import random
import sys
import tempfile
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

from gossip import Config, Member, Node, Status
from gossip.state.epoch import Epoch
from gossip.state.or_set import Snapshot
from mirror.admin.api.events import EventStream
from mirror.admin.api.images import Images
from mirror.admin.api.known_objects import KnownObjects
from mirror.admin.api.prefetch import Prefetching
from mirror.admin.api.routes import PREFIX, create_local_api
from mirror.admin.api.savings import Savings
from mirror.admin.api.search import Search
from mirror.admin.api.views import Views
from mirror.admin.page import PAGE_PREFIX, create_page
from mirror.config.settings.settings import load
from mirror.core.content.source import FirstOf
from mirror.core.disk import DiskGuard
from mirror.core.observability.journal import Journal
from mirror.core.observability.metrics import Metrics
from mirror.core.observability.pulls import PullTracker
from mirror.core.oci import Digest, Tag, parse_image_name
from mirror.p2p.cluster.index import Cluster
from mirror.p2p.cluster.keys import TagFact, TagKey, content_key, group_of, tag_group
from mirror.prefetch.cluster_wide import Rollouts
from mirror.prefetch.jobs import JobQueue
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from tests.support.running_images import Scene
from tests.support.serving import serving
from tests.support.transfers import spool_in, transfers_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.types import ASGIApp

ZONES = ("eu-west-1a", "eu-west-1b", "eu-west-1c")
IMAGES = ("nginx:1.27", "redis:7.4", "postgres:17", "python:3.12", "busybox:1.37", "golang:1.25")
EPOCH = Epoch(1, 1)


NAME = "node-{:04}"
TEAMS = "registry.example.com"
SERVICES_EACH = 40
"""The number of services that each node runs."""


def simulated_node(members: int, services: int = 0) -> Node:
    """A node that knows a cluster of `members` nodes and their images. A few of them are suspect, down or have left.

    Besides `IMAGES`, there are `services` further images, each on a few nodes.
    """
    rng = random.Random(1)
    node = Node(Config(name=NAME.format(0), zone=ZONES[0]), group_of=group_of)
    replica = node._replica
    names = [
        f"registry.example.com/team-{number % 40:02}/service-{number:04}:1.{number % 7}" for number in range(services)
    ]
    keys_of = {name: image_keys(name) for name in (*IMAGES, *names)}
    for number in range(1, members):
        name, zone = NAME.format(number), ZONES[number % len(ZONES)]
        status = rng.choices((Status.ALIVE, Status.SUSPECT, Status.DOWN, Status.LEFT), (970, 10, 15, 5))[0]
        member = learn(node, name, zone, f"10.0.{number // 256}.{number % 256}")
        images = [image for place, image in enumerate(IMAGES) if rng.random() < 0.9 / (place + 1)]
        images += rng.sample(names, min(len(names), SERVICES_EACH))
        keys = sorted(key for image in images for key in keys_of[image])
        replica.set.apply(Snapshot(name, EPOCH, len(keys), tuple(enumerate(keys, 1))))
        if status is not Status.ALIVE:
            replica.membership.learn(replace(member, status=status), 0.0)
        replica.lookup.outdated(name)
    for key in image_keys(IMAGES[0]):
        node.add(key)
    return node


def learn(node: Node, name: str, zone: str, address: str = "10.0.0.1") -> Member:
    """Add a simulated member to a node's membership."""
    member = Member(name, EPOCH, address, 29992, 29993, zone)
    node._replica.membership.learn(member, 0.0)
    node._replica.lookup.outdated(name)
    return member


def image_keys(image: str) -> list[bytes]:
    """The index keys of a node that has an image: its tag and some objects."""
    repository, tag = parse_image_name(image)
    assert isinstance(tag, Tag)
    group = tag_group(repository, tag)
    objects = [Digest.of(f"{image} {number}".encode()) for number in range(9)]
    return [TagKey(TagFact.STORED, int(time.time()), objects[0], group).key, *map(content_key, objects)]


async def answer(name: str, path: str) -> dict[str, Any]:
    """The response of a simulated member. Each has served 5 GB to its runtime in 40 pulls."""
    await asyncio.sleep(0.002)
    if "image-sizes" in path:
        digests = parse_qs(urlsplit(path).query)["digest"]
        return {"sizes": {digest: int(digest[-7:], 16) * 10 for digest in digests}}
    return {"bytes": 5 * 10**9, "upstream_bytes": 10**7, "pulls": 40, "upstream_pulls": 1}


def simulated_agent(
    directory: Path, members: int, services: int = 0, running: Scene | None = None, journal: Journal | None = None
) -> ASGIApp:
    """The client listener's app of a simulated node, with its page. `running` has the images that containers use."""
    node = simulated_node(members, services)
    settings = load({"name": node.me.name, "zone": ZONES[0], "layout_dir": str(directory)}, {}, None)
    metrics, journal = Metrics(ZONES[0]), journal or Journal(pulls=PullTracker())
    transfers = transfers_of(spool_in(directory, 0), OciLayout(directory, 10**6, guard=DiskGuard()))
    cluster = Cluster(node)
    views = Views(
        node, cluster, settings, metrics, journal, transfers, lambda: None, time.monotonic(), list, list, dict
    )
    coverage = (running or Scene()).coverage

    async def nothing_pushed(_query):
        return {"images": []}

    answers = views.answers() | {
        "pushed": nothing_pushed,
        "images": Images(node, cluster, FirstOf([]), answer, list).answer,
        "find": Search(node, cluster, KnownObjects(node, journal, transfers), coverage.holders, list).answer,
        "running": coverage.answer,
        "savings": Savings(node, metrics, answer).answer,
        "prefetch": Prefetching(
            node, JobQueue(time.monotonic), Rollouts(), lambda: True, pushed=lambda _image: None
        ).answer,
    }
    app = create_registry(FirstOf([]), journal.listener("client", metrics.listener("client")))
    app.mount(PREFIX, create_local_api(answers, EventStream(views, lambda: False)))
    app.mount(PAGE_PREFIX, create_page())
    return app


@asynccontextmanager
async def thousand(directory: Path, members: int = 1000, services: int = 0) -> AsyncIterator[str]:
    """Serve a simulated agent, and yield its URL."""
    async with serving(simulated_agent(directory, members, services)) as url:
        yield url


async def main() -> None:
    """Serve a simulated agent until the process is stopped."""
    with tempfile.TemporaryDirectory() as directory:
        async with thousand(Path(directory), services=3000) as url:
            sys.stdout.write(f"{url}/-/\n")
            sys.stdout.flush()
            await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
