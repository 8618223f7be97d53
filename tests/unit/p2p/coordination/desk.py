"""A coordinator whose clock and members a test controls, and a claim for one object."""

from dataclasses import dataclass, field

from mirror.p2p.coordination.leases import AGAIN_S, Leases
from mirror.p2p.coordination.messages import Claim, End, Follow, Lead, Noted, Release, Renewal, Scope, Small, Verdict

OBJECT = "registry.test sha256:0"
CLAIM = Claim(Scope.CLUSTER, OBJECT)


@dataclass
class Desk:
    """A coordinator, the time, and the members that are gone."""

    now: float = 1000.0
    young: bool = False
    scope: Scope = Scope.CLUSTER
    gone: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.leases = Leases(lambda name: name not in self.gone, lambda: self.young, lambda: 0.0)

    def claim(self, member: str, **about: object) -> Verdict:
        claim = Claim(self.scope, OBJECT, **about)  # type: ignore[arg-type]
        return self.leases.answer(member, claim, self.now)

    def renew(self, member: str, offset: int = 0) -> None:
        told = self.leases.answer(member, Renewal(self.scope, OBJECT, offset), self.now)
        assert told in [Noted(), *(Follow(name) for name in self.leases.leaders(OBJECT) if name != member)]

    def release(
        self, member: str, end: End, retry_s: float = 0.0, small: Small | None = None, *, registry: bool = False
    ) -> None:
        word = Release(self.scope, OBJECT, end, retry_s, small, registry)
        assert self.leases.answer(member, word, self.now) == Noted()

    def wait(self, seconds: float) -> None:
        self.now += seconds

    def contest(self, *members: str, **about: object) -> list[Verdict]:
        """All members claim repeatedly until one leads. Returns the last verdict of each."""
        for _ in range(20):
            told = [self.claim(member, **about) for member in members]
            if Lead() in told:
                return told
            self.wait(AGAIN_S)
        raise AssertionError("nobody leads")
