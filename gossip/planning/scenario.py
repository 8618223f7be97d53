"""The input of a simulation: a cluster, its network and its events, validated on construction.

An *event* is a death, a pause or a partition. The rollout does not count as one. A *digest* is a key that a node holds.

Up to `FULL_NODES_MAX` nodes run in the *full* model, in which each is a real replica. Larger clusters run in the
*reduced* model (`gossip.planning.reduced`), which has no pauses, stalls or partitions.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from gossip.errors import ConfigError
from gossip.state.membership import MEMBERS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

FULL_NODES_MAX: Final = 1000
"""The largest cluster that is simulated with real replicas. With 20 digests on each node it takes 1 GB of memory."""
PAIRS_MAX: Final = 20_000_000
"""The limit for nodes x nodes x digests, which is the number of (key, holder) pairs in all replicas. Each pair takes
about 40 bytes. The limit does not apply above `FULL_NODES_MAX` nodes, where no real replicas are used.
"""
DURATION_S_MAX: Final = 7200.0
ADDS_MAX: Final = 50_000
"""The limit for the expected number of digests added during one run."""
EVENTS_MAX: Final = 100
"""The limit for deaths, pauses and partitions together."""
ZONES_MAX: Final = 100
AFTERMATH_S: Final = 20.0
"""The default time simulated after the last event. It is enough to heal a partition, and to detect failures other
than a mass failure.
"""

SHARING: Final = 20
"""The size of the pool from which initial digests are drawn, as a multiple of `Scenario.digests`. A limited pool gives
nodes digests in common.
"""


@dataclass(frozen=True, slots=True)
class Death:
    """A permanent failure of randomly chosen nodes. `nodes` is their number.

    By default they crash, which breaks their connections. If `silently` is true they lose power, and their connections
    do not break.
    """

    at_s: float
    nodes: int
    silently: bool = False


@dataclass(frozen=True, slots=True)
class Pause:
    """A temporary pause of randomly chosen nodes."""

    at_s: float
    nodes: int
    for_s: float


@dataclass(frozen=True, slots=True)
class Partition:
    """A temporary partition. `share` is the share of the nodes on one side, counted from the first node.

    Zones are blocks of consecutive nodes, so with two zones a share of 0.5 separates them.
    """

    at_s: float
    for_s: float
    share: float


@dataclass(frozen=True, slots=True)
class Scenario:
    """One scenario. An invalid one raises `ConfigError`, which says what is allowed."""

    nodes: int = 100
    zones: int = 1
    digests: int = 20
    """The number of digests that each node holds at the start."""

    adds_per_s: float = 1.0
    """The steady rate at which digests are added in the whole cluster, each on a random node."""

    rollout_at_s: float = 10.0
    """When the rollout starts. In a rollout, many nodes add the layers of the same new image."""
    rollout_for_s: float = 5.0
    """How long the rollout lasts."""
    rollout_adds_per_s: float | None = None
    """The rate at which nodes add the layers of one new image during the rollout, in the whole cluster. The default is
    0.4 for each node, which is an image of twelve layers in 30 seconds.
    """

    loss: float = 0.0
    """The probability that a message is lost."""

    latency_s: tuple[float, float] = (0.0003, 0.0015)
    """The range of a message's latency within a zone. The latency is uniformly distributed."""
    latency_between_s: tuple[float, float] = (0.0005, 0.003)
    """The range of a message's latency between zones."""

    deaths: tuple[Death, ...] = ()
    pauses: tuple[Pause, ...] = ()
    partitions: tuple[Partition, ...] = ()
    stalls_per_hour: float = 0.0
    """The rate of random stalls of each node's event loop. Their length is log-normal with sigma 0.8: half are shorter
    than 0.3 s, and one in a hundred is longer than 1.9 s.
    """

    duration_s: float | None = None
    """The length of the run. By default it ends `AFTERMATH_S` after the last event or the rollout."""

    seed: int = 1
    end_s: float = field(init=False)
    """The length of the run: `duration_s`, or its default if that is None."""
    rollout_rate: float = field(init=False)
    """The rate of the rollout: `rollout_adds_per_s`, or its default if that is None. 0 means no rollout."""

    def __post_init__(self) -> None:
        rate = 0.4 * self.nodes if self.rollout_adds_per_s is None else self.rollout_adds_per_s
        object.__setattr__(self, "rollout_rate", rate)
        object.__setattr__(self, "end_s", self._end())
        _check("nodes", self.nodes, 2, MEMBERS_MAX)
        _check("zones", self.zones, 1, min(ZONES_MAX, self.nodes))
        _check("digests", self.digests, 0, 1000)
        _check("adds per second", self.adds_per_s, 0, 100)
        _check("roll-out adds per second", rate, 0, 10_000)
        _check("roll-out duration", self.rollout_for_s, 0, DURATION_S_MAX)
        _check("loss", self.loss, 0, 0.5)
        _check("stalls per hour", self.stalls_per_hour, 0, 3600)
        _check("duration", self.end_s, 1, DURATION_S_MAX)
        for name, (low, high) in (("latency", self.latency_s), ("latency between zones", self.latency_between_s)):
            if not 0 < low <= high <= 1:
                raise ConfigError(name, f"{low * 1000:g} to {high * 1000:g} ms", "a range within 0 to 1000 ms")
        self._check_size()
        self._check_events()

    @property
    def full(self) -> bool:
        """Whether each node is simulated by a real replica."""
        return self.nodes <= FULL_NODES_MAX

    @property
    def events(self) -> tuple[Death | Pause | Partition, ...]:
        """The deaths, pauses and partitions."""
        return (*self.deaths, *self.pauses, *self.partitions)

    @property
    def disturbed_at_s(self) -> float:
        """The time of the first event or of the rollout, which ends the quiet phase."""
        return min([*(event.at_s for event in self.events), self.rollout_at_s if self.rollout_rate else self.end_s])

    @property
    def names(self) -> list[str]:
        """The names of the nodes."""
        return [f"node{number:05}" for number in range(self.nodes)]

    def zone(self, node: int) -> str:
        """Return the zone of the node with this number."""
        return f"zone{node * self.zones // self.nodes}"

    def quiet_adds(self, until_s: float) -> Iterator[float]:
        """Yield the times of the steady additions."""
        number = 1
        while self.adds_per_s and (at_s := (number - 0.5) / self.adds_per_s) < until_s:
            yield at_s
            number += 1

    def _end(self) -> float:
        if self.duration_s is not None:
            return self.duration_s
        ends = [self.rollout_at_s + self.rollout_for_s if self.rollout_rate else 0.0]
        ends.extend(event.at_s + (0.0 if isinstance(event, Death) else event.for_s) for event in self.events)
        return max(ends) + AFTERMATH_S

    def _check_size(self) -> None:
        pairs = self.nodes * self.nodes * self.digests
        if self.full and pairs > PAIRS_MAX:
            most = PAIRS_MAX // self.nodes**2
            raise ConfigError("digests", self.digests, f"at most {most} with {self.nodes} nodes, for want of memory")
        adds = self.adds_per_s * self.end_s + self.rollout_rate * self.rollout_for_s
        if adds > ADDS_MAX:
            raise ConfigError("the number of adds", f"{adds:.0f}", f"at most {ADDS_MAX}: lower a rate or a duration")

    def _check_events(self) -> None:
        if len(self.events) > EVENTS_MAX:
            raise ConfigError("the number of events", len(self.events), f"at most {EVENTS_MAX}")
        for event in self.events:
            if not 0 <= event.at_s < self.end_s:
                raise ConfigError("the time of an event", f"{event.at_s:g} s", f"from 0 to {self.end_s:g}, the end")
        for paused in self.pauses:
            _check("nodes to pause", paused.nodes, 1, self.nodes)
            _check("length of a pause", paused.for_s, 0.01, DURATION_S_MAX)
        if self.deaths:
            _check("nodes that die", sum(death.nodes for death in self.deaths), 1, self.nodes - 1)
        if any(death.nodes < 1 for death in self.deaths):
            raise ConfigError("nodes that die", 0, "at least 1")
        healed_at = 0.0
        for partition in sorted(self.partitions, key=lambda partition: partition.at_s):
            if not 1 <= round(partition.share * self.nodes) < self.nodes:
                raise ConfigError(
                    "share of a partition", f"{partition.share:g}", "between 0 and 1, with a node on each side"
                )
            _check("length of a partition", partition.for_s, 0.01, DURATION_S_MAX)
            if partition.at_s < healed_at:
                raise ConfigError("a partition", f"at {partition.at_s:g} s", "after the one before has healed")
            healed_at = partition.at_s + partition.for_s
        if not self.full and (self.pauses or self.partitions or self.stalls_per_hour):
            allowed = f"left out above {FULL_NODES_MAX} nodes: the reduced model does not have them"
            raise ConfigError("a pause, a stall or a partition", "given", allowed)


def _check(name: str, value: float, least: float, most: float) -> None:
    if not least <= value <= most:
        raise ConfigError(name, f"{value:g}", f"from {least:,g} to {most:,g}")
