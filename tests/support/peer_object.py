"""A source with one small object, which appears to come from a peer."""

from dataclasses import dataclass

from mirror.core.content.source import Body, Content, MemoryBody, Request
from mirror.core.content.trace import StepKind
from mirror.core.oci import OCTET_STREAM, Descriptor, Digest

DATA = b"x" * 3000
DIGEST = Digest.of(DATA)


@dataclass
class PeerSource:
    """The store lacks the object, the peer `stale` no longer has it, and `holder` serves it."""

    body: Body | None = None
    holder: str = "node-b"
    stale: str = ""

    async def resolve(self, request: Request) -> Descriptor:
        return Descriptor(OCTET_STREAM, DIGEST, len(DATA))

    async def open(self, request: Request) -> Content:
        request.trace.note(StepKind.ABSENT, "store")
        if self.stale:
            request.trace.note(StepKind.STALE, "peer", self.stale)
        body = self.body or MemoryBody(DATA)
        return Content(await self.resolve(request), range(len(DATA)), body, "peer", self.holder)
