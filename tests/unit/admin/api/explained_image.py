"""An image, and an explainer whose sources and index a test fills."""

import asyncio
import json
import random
from dataclasses import dataclass, field
from types import SimpleNamespace

from gossip import Config, Node
from mirror.admin.api.explain import Explainer
from mirror.admin.api.known_objects import KnownObjects
from mirror.core.content.source import Content, MemoryBody, Request
from mirror.core.errors import NotFoundError, SourceError
from mirror.core.observability.journal import Journal
from mirror.core.observability.pulls import PullTracker
from mirror.core.oci import OCI_MANIFEST, Descriptor, Digest, Repository, Tag
from mirror.p2p.cluster.index import Cluster
from mirror.p2p.cluster.keys import group_of
from mirror.p2p.cluster.members import Holder
from mirror.p2p.peers.health import Health
from mirror.p2p.peers.ranking import PeerRanking
from mirror.pull.policy import Policy
from mirror.upstream.health import RegistryHealth
from tests.support.manual_clock import Clock

CONFIG = Digest.of(b"config")
LAYER = Digest.of(b"layer")
MANIFEST = json.dumps(
    {
        "mediaType": OCI_MANIFEST,
        "config": {"digest": str(CONFIG), "size": 6, "mediaType": "c/c"},
        "layers": [{"digest": str(LAYER), "size": 5, "mediaType": "l/l"}],
    }
).encode()
ROOT = Digest.of(MANIFEST)


@dataclass
class FakeSource:
    """A source with some objects and tags, which can be made to fail."""

    objects: dict[Digest, bytes] = field(default_factory=dict)
    tags: dict[str, Digest] = field(default_factory=dict)
    failure: SourceError | None = None
    opened: list[Digest] = field(default_factory=list)

    async def resolve(self, request: Request) -> Descriptor:
        if self.failure:
            raise self.failure
        if isinstance(request.reference, Tag):
            if request.reference.name not in self.tags:
                raise NotFoundError("no such tag")
            return Descriptor("m/t", self.tags[request.reference.name], 1)
        return Descriptor("m/t", request.digest, len(self._data(request.digest)))

    async def open(self, request: Request) -> Content:
        if self.failure:
            raise self.failure
        data = self._data(request.digest)
        self.opened.append(request.digest)
        return Content(Descriptor("m/t", request.digest, len(data)), range(len(data)), MemoryBody(data), "scene")

    def _data(self, digest: Digest) -> bytes:
        if digest not in self.objects:
            raise NotFoundError("not here")
        return self.objects[digest]


@dataclass
class Index:
    holding: dict[Digest, list[Holder]] = field(default_factory=dict)
    known: dict[str, Digest] = field(default_factory=dict)

    def holders(self, digest: Digest) -> list[Holder]:
        return self.holding.get(digest, [])

    def last_known(self, repository: Repository, tag: Tag) -> Digest | None:
        return self.known.get(tag.name)


def plain_registries(**replaced) -> SimpleNamespace:
    """Stands in for `Upstream`: no cache, no anonymous token, no known state, and every repository exists."""
    parts = {
        "tokens": SimpleNamespace(try_token=lambda *_: asyncio.sleep(0)),
        "cache_check": SimpleNamespace(has_cache=lambda _registry: False),
        "condition": RegistryHealth(Clock()),
        "shows_repository": lambda *_: asyncio.sleep(0, True),
        "prober": SimpleNamespace(is_gone=lambda *_: asyncio.sleep(0, False)),
    }
    return SimpleNamespace(**parts | replaced)


class World:
    """An explainer whose sources and index start empty. Tests fill them."""

    def __init__(self) -> None:
        self.store = FakeSource()
        self.in_flight = FakeSource()
        self.peers = FakeSource()
        self.upstream = FakeSource()
        self.index = Index()
        self.trusted = Index()
        self.ranking = PeerRanking("here", random.Random(1), Clock(), Health())
        self.journal = Journal(pulls=PullTracker())
        self.policy = Policy()
        node = Node(Config(name="here"), group_of=group_of)
        cluster = Cluster(node)
        self.is_open = True
        self.explainer = Explainer(
            self.store,
            self.in_flight,
            self.peers,
            self.upstream,
            self.index,
            self.trusted,
            self.ranking,
            self.journal,
            lambda: self.policy,
            closed=dict,
            knowledge=cluster.cluster_tags,
            copies=lambda _digest: 0,
            is_pushed=lambda _registry: False,
            registries=plain_registries(),
            is_recalled=lambda _digest: False,
            is_open=lambda _repository: self.is_open,
            missing_grant=lambda *_: asyncio.sleep(0),
        )
        self.known = KnownObjects(node, self.journal, transfers=[])

    def hold(self, digest: Digest, *holders: Holder) -> None:
        self.index.holding[digest] = self.trusted.holding[digest] = list(holders)
