"""Runs a scenario in `gossip.simulation`, with a real replica for each node."""

import math
import random
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

from gossip.planning.record import DeathOutcome, PartitionOutcome, Record
from gossip.planning.scenario import SHARING
from gossip.planning.sizes import AGENT_SETTINGS
from gossip.protocol.outputs import Publish
from gossip.simulated_network import Change, Faults
from gossip.simulation import Simulation
from gossip.state.membership import Status, Visibility
from gossip.wire.messages import Members

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from gossip.planning.report import Report
    from gossip.planning.scenario import Death, Partition, Pause, Scenario
    from gossip.protocol.outputs import Output
    from gossip.simulated_network import Machine
    from gossip.state.membership import Claim

STEP_S: Final = 0.125
"""The simulated time of one step, which is the resolution of the reported detection times."""
STEPS_PER_LOOK: Final = 2
"""The number of steps between two counts of the nodes that hide each other."""
STEPS_PER_SECOND: Final = 8
SETTLE_S: Final = 15.0
"""The simulated warm-up time before the scenario starts. Nodes that have just started forward less than usual."""
SEEDS: Final = 3
"""The number of nodes that act as seeds."""
KEY_BYTES: Final = 33
TRACKED_MAX: Final = 500
"""The most additions of a rollout whose latency to every node is measured."""
LAST_ADD_S: Final = 2.0
"""The final part of a run in which no keys are added, because they might not reach all nodes before the end."""
STALL_MEDIAN_S: Final = 0.3
"""The median length of a random stall. The lengths are log-normal."""
STALL_SIGMA: Final = 0.8
"""The sigma of the log-normal distribution of stall lengths."""
DRAWS_MAX: Final = 1000
"""The maximum number of attempts to pick a random node that is not paused."""


class FullRun:
    """One run of a scenario. It advances only while `steps` is iterated."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._record = Record(scenario, "full")
        self._rng = random.Random(f"{scenario.seed} scenario")  # noqa: S311 - reproducible by intention
        self._names = scenario.names
        zones = {name: scenario.zone(number) for number, name in enumerate(self._names)}
        faults = Faults(scenario.loss, 0.0, scenario.latency_s, scenario.latency_between_s, ordered=True)
        self._cluster = _Watched(scenario.seed, self._names[:SEEDS], faults, zones, self._on_claim)
        self._dead: dict[str, DeathOutcome] = {}
        self._called_down: set[tuple[str, object]] = set()  # each (name, incarnation) that was declared DOWN
        self._side: frozenset[str] = frozenset()  # one side of the current or last partition
        self._partitioned = False
        self._image: list[bytes] = []  # the keys of the rollout's layers, which all nodes add in the same order
        self._layers = dict.fromkeys(self._names, 0)  # how many of those layers each node has added
        self._began_at = 0.0  # the simulated time at which the warm-up ended, or 0 until then

    def steps(self) -> Iterator[float]:
        """Run the scenario. Yield 0 after the setup, then the simulated seconds after each step. Call it only once."""
        pool = [self._rng.randbytes(KEY_BYTES) for _ in range(self._scenario.digests * SHARING)]
        self._cluster.start_acquainted({name: self._rng.sample(pool, self._scenario.digests) for name in self._names})
        for name in self._names:
            # Stagger the nodes, as if they had been started one after another.
            self._cluster.stall(name, self._rng.uniform(1, 2))
        self._cluster.run(SETTLE_S)
        self._began_at = self._cluster.now
        self._reset()
        self._schedule()
        yield 0.0
        for step in range(1, math.ceil(self._scenario.end_s / STEP_S) + 1):
            self._cluster.run(self._began_at + step * STEP_S - self._cluster.now)
            self._record.elapsed_s = step * STEP_S
            self._measure_detection()
            if step % STEPS_PER_LOOK == 0:
                self._count_hidden_pairs()
            if step % STEPS_PER_SECOND == 0:
                hosts = self._cluster.hosts.values()
                self._record.second([host.bytes_in for host in hosts], sum(host.messages_in for host in hosts))
                self._reset()
            yield self._record.elapsed_s

    def report(self) -> Report:
        """Return the results so far."""
        hosts = self._cluster.hosts.values()
        # The tracked changes that have not reached a running node yet, once for each such node.
        missing = [change for host in hosts if host.replica is not None for change in host.awaits.values()]
        began_at = self._began_at

        def shifted(changes: list[Change]) -> list[Change]:
            return [Change(change.made_at - began_at, change.latencies) for change in changes]

        return self._record.report(shifted(self._cluster.changes), shifted(missing))

    # The scenario's events.

    def _schedule(self) -> None:
        scenario = self._scenario
        end_s = scenario.end_s - LAST_ADD_S
        for at_s in scenario.quiet_adds(end_s):
            self._at(at_s, self._add_one)
        until_s = min(scenario.rollout_at_s + scenario.rollout_for_s, end_s)
        rollout = list(self._moments(scenario.rollout_rate, scenario.rollout_at_s, until_s))
        track_every = math.ceil(len(rollout) / TRACKED_MAX)
        for number, at_s in enumerate(rollout):
            self._at(at_s, partial(self._add_layer, tracked=number % track_every == 0))
        for at_s in self._moments(scenario.stalls_per_hour * scenario.nodes / 3600, 0.0, scenario.end_s):
            length_s = self._rng.lognormvariate(math.log(STALL_MEDIAN_S), STALL_SIGMA)
            self._at(at_s, partial(self._stall, length_s))
        for death in scenario.deaths:
            self._at(death.at_s, partial(self._die, death))
        for pause in scenario.pauses:
            self._at(pause.at_s, partial(self._pause, pause))
        for partition in scenario.partitions:
            self._at(partition.at_s, partial(self._start_partition, partition))
            self._at(partition.at_s + partition.for_s, self._heal)

    def _moments(self, per_s: float, at_s: float, until_s: float) -> Iterator[float]:
        """Yield the times of a Poisson process with this rate."""
        while per_s and (at_s := at_s + self._rng.expovariate(per_s)) < until_s:
            yield at_s

    def _at(self, at_s: float, happen: Callable[[], None]) -> None:
        self._cluster.at(self._began_at + at_s, happen)

    def _add_one(self) -> None:
        self._cluster.add(self._draw(), self._rng.randbytes(KEY_BYTES), tracked=True)

    def _add_layer(self, *, tracked: bool) -> None:
        name = self._draw()
        layer = self._layers[name]
        self._layers[name] += 1
        if layer == len(self._image):
            self._image.append(self._rng.randbytes(KEY_BYTES))
        self._cluster.add(name, self._image[layer], tracked=tracked)

    def _draw(self) -> str:
        """Choose a random running node, preferably one that is not paused."""
        hosts = self._cluster.hosts
        now = self._cluster.now
        for _ in range(DRAWS_MAX):
            name = self._rng.choice(self._names)
            if hosts[name].replica is not None and hosts[name].stalled_until <= now:
                return name
        return self._rng.choice(self._cluster.running())

    def _stall(self, length_s: float) -> None:
        self._cluster.stall(self._draw(), length_s)

    def _die(self, death: Death) -> None:
        victims = self._rng.sample(self._cluster.running(), death.nodes)
        outcome = DeathOutcome(death, victims, seen=dict.fromkeys(victims))
        self._record.fates.append(outcome)
        for name in victims:
            self._dead[name] = outcome
            self._cluster.crash(name, silently=death.silently)

    def _pause(self, pause: Pause) -> None:
        running = self._cluster.running()
        for name in self._rng.sample(running, min(pause.nodes, len(running))):
            self._cluster.stall(name, pause.for_s)

    def _start_partition(self, partition: Partition) -> None:
        self._record.scars.append(PartitionOutcome(partition))
        self._side = frozenset(self._names[: round(partition.share * len(self._names))])
        self._partitioned = True
        self._cluster.partition(sorted(self._side))

    def _heal(self) -> None:
        self._partitioned = False
        self._cluster.partition()

    # Measurements.

    def _on_claim(self, publisher: str, claim: Claim) -> None:
        """Record when a dead node is first suspected, and count false suspicions and false DOWN records.

        A suspicion or DOWN record is *false* if its node is running and not cut off from the publisher.

        Many nodes forward each of them, and those copies must not be counted. So a suspicion counts only when the
        suspecting node (`accuser`) publishes it, and a DOWN record only when it first appears.
        """
        if not self._began_at:
            return
        name = claim.member.name
        now = self._cluster.now - self._began_at
        cut_off = self._partitioned and (publisher in self._side) != (name in self._side)
        if claim.member.status is Status.SUSPECT and claim.accuser == publisher:
            if name in self._dead:
                self._dead[name].suspected_at = min(self._dead[name].suspected_at, now)
            elif not cut_off:
                self._record.accused()
        elif claim.member.status is Status.DOWN and (name, claim.member.life) not in self._called_down:
            self._called_down.add((name, claim.member.life))
            if name not in self._dead and not cut_off:
                self._record.false_downs += 1

    def _measure_detection(self) -> None:
        """For each dead node whose detection is still being measured, record how many running nodes hide it."""
        undetected = [name for outcome in self._record.fates for name in outcome.seen]
        if not undetected:
            return
        running = self._cluster.running()
        hiding: Counter[str] = Counter()
        for name in undetected:
            hiding[name] = self._cluster.views(name).count(Visibility.HIDDEN)
        for outcome in self._record.fates:
            outcome.look(hiding, len(running), self._record.elapsed_s)

    def _count_hidden_pairs(self) -> None:
        """Count the pairs of running nodes in which one hides the other.

        `within` counts pairs on the same side of the current or last partition, and `across` those on different sides.
        `across` is not reported while the partition lasts, because those nodes are right to hide each other.
        """
        within = across = 0
        for name in self._cluster.running():
            is_on_side = name in self._side
            for other, seen in self._cluster.replica(name).membership.gone.items():
                if seen.visibility is Visibility.HIDDEN and other not in self._dead:
                    if (other in self._side) == is_on_side:
                        within += 1
                    else:
                        across += 1
        self._record.hidden(within, within if self._partitioned else within + across)

    def _reset(self) -> None:
        for host in self._cluster.hosts.values():
            host.messages_in = host.bytes_in = 0


class _Watched(Simulation):
    """A simulation that passes every published record to a callback."""

    def __init__(
        self,
        seed: int,
        seeds: list[str],
        faults: Faults,
        zones: dict[str, str],
        on_claim: Callable[[str, Claim], None],
    ) -> None:
        super().__init__(seed, seeds, faults, check_every=0, decode_every=100, config=AGENT_SETTINGS, zones=zones)
        self._on_claim = on_claim

    def perform(self, host: Machine, output: Output, asker: tuple[Machine, int] | None) -> None:
        """Report the records in an output, then carry it out."""
        if isinstance(output, Publish) and isinstance(output.message, Members):
            for claim in output.message.claims:
                self._on_claim(host.name, claim)
        super().perform(host, output, asker)
