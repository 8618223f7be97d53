"""A tag, the digests between which it moves, and a node that holds their objects."""

from dataclasses import dataclass, field

from mirror.core.content.source import Content, Request
from mirror.core.errors import NotFoundError
from mirror.core.oci import Descriptor, Digest, Kind, Repository, Tag

REPOSITORY = Repository("registry.test", "lib/app")
V1 = Request(REPOSITORY, Kind.MANIFEST, Tag("v1"))
OLD, NEW, OTHER = Digest.of(b"old"), Digest.of(b"new"), Digest.of(b"other")


@dataclass
class Objects:
    """The objects that some node holds."""

    held: set[Digest] = field(default_factory=lambda: {OLD, NEW, OTHER})

    async def resolve(self, request: Request) -> Descriptor:
        if request.digest not in self.held:
            raise NotFoundError("nobody has it")
        return Descriptor("m/t", request.digest, 1)

    async def open(self, request: Request) -> Content:
        raise AssertionError("a tag is only resolved")
