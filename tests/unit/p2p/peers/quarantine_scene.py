"""A quarantine with fake dependencies that a test controls."""

from typing import TYPE_CHECKING

from mirror.p2p.cluster.members import Holder, Target
from mirror.p2p.peers.quarantine import COMMIT_S, Quarantine

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest

ANN, BOB = (Holder(Target(name, "1.1"), f"http://{name}", "") for name in ("ann", "bob"))


class Scene(Quarantine):
    """A quarantine whose clock and runtime the test controls, and its counters."""

    def __init__(self) -> None:
        super().__init__(lambda: self.now, lambda: self.answering_since, self)
        self.now = 1000.0
        self.answering_since: float | None = 0.0
        self.counted: list[str] = []

    def suspected(self) -> None:
        self.counted.append("suspected")

    def blamed(self) -> None:
        self.counted.append("blamed")

    def deliver(self, digest: Digest, *givers: str, forwarders: Sequence[str] = (), verified: bool = False) -> None:
        self.gave(digest, ([*givers], [*forwarders]), to_end=True, verified=verified)

    def retry(self, digest: Digest) -> bool:
        self.now += COMMIT_S + 1
        return self.doubted(digest, from_start=True)

    def names(self, digest: Digest) -> list[str]:
        return [holder.target.name for holder in self.trusted(digest, [ANN, BOB])]
