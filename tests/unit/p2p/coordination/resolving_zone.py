"""A zone whose nodes resolve tags together at a fake registry, in simulated time."""

import asyncio
import random
from dataclasses import dataclass, field

from mirror.core.content.source import Content, Request
from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.oci import Descriptor, Digest, Kind, Repository, Tag
from mirror.p2p.coordination import SharedTags
from mirror.pull.policy import TAG_MOMENT_S
from tests.support.fakes import FakeCluster

NAMES = tuple(f"node{number:02}" for number in range(30))
V1 = Request(Repository("registry.test", "lib/app"), Kind.MANIFEST, Tag("v1"))
MEANT = Descriptor("m/t", Digest.of(b"meant"), 5)
CHALLENGE = (("WWW-Authenticate", 'Bearer realm="https://auth.test/token"'),)


@dataclass
class Registry:
    """Resolves a tag after `answer_s`. If `forbidden` it refuses every client, and if `private` anonymous ones."""

    answer_s: float = 0.1
    private: bool = False
    forbidden: bool = False
    failure: UnavailableError | None = None
    asked: list[str | None] = field(default_factory=list)

    async def resolve(self, request: Request) -> Descriptor:
        self.asked.append(request.authorization)
        await asyncio.sleep(self.answer_s)
        if self.failure:
            raise self.failure
        if self.forbidden:
            raise RefusedError(403)
        if self.private and request.authorization is None:
            raise RefusedError(401, CHALLENGE)
        return MEANT

    async def open(self, request: Request) -> Content:
        raise AssertionError("a tag is asked for its digest alone")


class Zone(FakeCluster):
    """Nodes that all resolve tags at one registry."""

    def __init__(self, registry: Registry) -> None:
        super().__init__(NAMES)
        self.registry = registry
        self.is_known = False

    def tags(self, name: str) -> SharedTags:
        return SharedTags(
            self.registry,
            self.claims_of(name),
            random.Random(name),
            lambda _: self.is_known,
            lambda *_: True,
            adopt=lambda _: None,
        )

    async def ask(self, name: str, request: Request = V1) -> tuple[Descriptor | SourceError, float]:
        """A member's answer, and how long it took."""
        loop = asyncio.get_running_loop()
        begun_at = loop.time()
        try:
            meaning = await self.tags(name).meaning(request, TAG_MOMENT_S, 0)
            told: Descriptor | SourceError = meaning.descriptor
        except SourceError as error:
            told = error
        return told, loop.time() - begun_at
