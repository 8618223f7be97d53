"""A node that feeds events to its plan, and the events and steps that many tests need."""

import random
from dataclasses import dataclass, field

from mirror.core.content.trace import StepKind
from mirror.core.errors import NotYetError
from mirror.core.oci import Digest
from mirror.p2p.cluster.members import Holder, Target
from mirror.p2p.cluster.rendezvous import LiveMember, Roster
from mirror.p2p.coordination.messages import Small
from mirror.p2p.coordination.plan import Note, OpenRegistry, PeersAnswered, Plan, Tick, View, Wanted
from mirror.p2p.peers.ranking import Search

SMALL = Small("application/json", b"{}")
NOTHING = PeersAnswered(Search())
BARREN = PeersAnswered(Search(barren={"a-ann"}), error=NotYetError())
ESCAPE = [Note(StepKind.ESCAPED, "upstream"), OpenRegistry()]
TO_CLAIMING = [Tick(), NOTHING]


def member(name: str) -> Holder:
    return Holder(Target(name, "1"), name, name[0])


@dataclass
class Node:
    """A plan on the node `a-me`, and what the node knows. `wanted` are the arguments of `Wanted`."""

    zoned: bool = False
    holders: list[str] = field(default_factory=list)
    unreachable: set[str] = field(default_factory=set)
    dead: set[str] = field(default_factory=set)
    rate_limit_s: float = 0.0
    have: int = 0
    gets_pieces: bool = False
    wanted: dict = field(default_factory=dict)
    now: float = 0.0

    def __post_init__(self) -> None:
        others = [LiveMember("a-ann", "a"), *([LiveMember("b-bob", "b")] if self.zoned else [])]
        roster = Roster(LiveMember("a-me", "a"), others)
        view = View(
            lambda: roster,
            lambda: [member(name) for name in self.holders],
            member,
            lambda name: float(name in self.unreachable),
            lambda name: name in self.dead,
            lambda: self.rate_limit_s,
            lambda: self.have,
            lambda: self.gets_pieces,
        )
        self.plan = Plan(Wanted("blob", Digest.of(SMALL.data), **self.wanted), view, 0.0, random.Random(1))

    def after(self, *steps) -> list:
        """The actions for the last event. A number lets that many seconds pass."""
        actions = []
        for step in steps:
            if isinstance(step, float):
                self.now += step
            else:
                actions = self.plan.handle(step, self.now)
        return actions
