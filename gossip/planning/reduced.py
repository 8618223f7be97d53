"""A simplified model for large clusters, which keeps only the state that determines how updates spread.

A node consists of its neighbours (`gossip.state.overlay`), the set of updates that it knows, and the time of its next
publication. An update is an added key or a claim about a failed member. A set of updates is a bit mask, so a batch of
thousands costs as much as one.

Batching and forwarding follow `gossip.protocol.dissemination`, and repair follows `gossip.protocol.anti_entropy`.
`gossip.planning.reduced_deaths` models failure detection. Intervals come from `gossip.config` and
`gossip.protocol.pacing`, and message sizes from the real codec.

The model omits pauses, stalls, partitions, random probes, other membership messages, removals and the initial keys. It
also omits the immediate repair of a gap on a connection, so another neighbour or the next anti-entropy round repairs a
loss. Heartbeats and rounds between equal states are counted as traffic without being simulated.
"""

import math
import random
from functools import partial
from heapq import heappop, heappush
from itertools import count, islice
from typing import TYPE_CHECKING, Final

from gossip.config import Config
from gossip.planning.record import Record
from gossip.planning.reduced_deaths import Deaths
from gossip.planning.sizes import Sizes
from gossip.protocol.pacing import OWNERS_MIN, Pacing
from gossip.simulated_network import Change
from gossip.state import overlay
from gossip.wire.messages import BUCKETS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from gossip.planning.report import Report
    from gossip.planning.scenario import Scenario

STEP_S: Final = 0.125
"""The simulated time of one step, which is the resolution of the reported detection times."""
STEPS_PER_SECOND: Final = 8
TRACKED_MAX: Final = 200
"""The maximum number of additions of a rollout whose latency to every node is measured."""
LAST_ADD_S: Final = 2.0
"""The final part of a run in which no keys are added, because they might not reach all nodes before the end."""
ROUND_TRIPS_S: Final = 2.0
"""The number of round trips in an anti-entropy round before the missing updates arrive.

Despite its name, this is a count and not a time.
"""


class ReducedRun:
    """One run of a scenario. It advances only while `steps` is iterated."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._record = Record(scenario, "reduced")
        self._rng = random.Random(f"{scenario.seed} scenario")  # noqa: S311 - reproducible by intention
        self._config = Config("node")
        self._sizes = Sizes(scenario.names[-1], scenario.zone(0))
        self._zones = [scenario.zone(number) for number in range(scenario.nodes)]
        self._neighbours: list[list[int]] = []
        self._known = [0] * scenario.nodes
        """For each node, the updates that it knows."""
        self._pending = [0] * scenario.nodes
        """For each node, the updates that wait for its next publication."""
        self._flush_at = [0.0] * scenario.nodes
        self._held_until = [0.0] * scenario.nodes
        """For each node, the earliest time for a publication without claims. One with claims waits for `_flush_at`."""
        self._due_at = [math.inf] * scenario.nodes
        """For each node, the time for which a publication is scheduled."""
        self._pacing = [Pacing(self._config.coalesce_s, self._rng) for _ in range(scenario.nodes)]
        self._owners = count()  # in a large cluster, nearly every addition has another owner
        self._bytes_in = [0] * scenario.nodes
        self._messages_in = 0
        self._changes: list[Change] = []
        self._tracked: dict[int, Change] = {}
        """The additions whose latency is measured, by their bit."""
        self._tracked_bits = self._claim_bits = 0  # masks: the updates in `_tracked`, and those that are claims
        self._bits = 0  # not a mask: how many bits have been allocated
        # An event is (time, tie-breaker, receiver, updates, bytes, callback). Without a callback it is a message.
        self._heap: list[tuple[float, int, int, int, int, Callable[[], None] | None]] = []
        self._tie = 0
        self.now = 0.0
        self._deaths = Deaths(scenario, self._config, self._record, self._rng, self)
        self.alive = self._deaths.alive

    def steps(self) -> Iterator[float]:
        """Run the scenario. Yield 0 after the setup, then the simulated seconds after each step. Call it only once."""
        numbers = {name: number for number, name in enumerate(self._scenario.names)}
        self._neighbours = [[numbers[name] for name in names] for names in overlay.graph(list(numbers)).values()]
        self._schedule()
        yield 0.0
        for step in range(1, math.ceil(self._scenario.end_s / STEP_S) + 1):
            self._run_until(step * STEP_S)
            self._record.elapsed_s = self.now
            self._deaths.look()
            if step % STEPS_PER_SECOND == 0:
                self._beat()
                self._record.second(self._bytes_in, self._messages_in)
                self._bytes_in = [0] * self._scenario.nodes
                self._messages_in = 0
            yield self.now

    def report(self) -> Report:
        """Return the results so far."""
        missing = [
            change
            for bit, change in self._tracked.items()
            for known, alive in zip(self._known, self.alive, strict=True)
            if alive and not known & bit
        ]
        return self._record.report(self._changes, missing)

    # The scenario's events.

    def at(self, time_s: float, happen: Callable[[], None]) -> None:
        """Schedule a callback at a simulated time."""
        self._tie += 1
        heappush(self._heap, (time_s, self._tie, 0, 0, 0, happen))

    def claim(self, node: int, bit: int) -> None:
        """Publish a claim from a node. `bit` comes from `new_claim`."""
        if not self._known[node] & bit:
            self._known[node] |= bit
            self._forward(node, bit)

    def new_claim(self) -> int:
        """Allocate the bit for a new claim."""
        bit = self._new_bit()
        self._claim_bits |= bit
        return bit

    def neighbours(self, node: int) -> list[int]:
        """Return a node's neighbours."""
        return self._neighbours[node]

    def _schedule(self) -> None:
        scenario = self._scenario
        end_s = scenario.end_s - LAST_ADD_S
        for at_s in scenario.quiet_adds(end_s):
            self.at(at_s, partial(self._add, tracked=True))
        until_s = min(scenario.rollout_at_s + scenario.rollout_for_s, end_s)
        rollout = list(self._moments(scenario.rollout_rate, scenario.rollout_at_s, until_s))
        every = math.ceil(len(rollout) / TRACKED_MAX)
        for number, at_s in enumerate(rollout):
            self.at(at_s, partial(self._add, tracked=number % every == 0))
        for node in range(scenario.nodes):
            self.at(self._config.sync_s * self._rng.random(), partial(self._compare, node))
        self._deaths.schedule()

    def _moments(self, per_s: float, at_s: float, until_s: float) -> Iterator[float]:
        while per_s and (at_s := at_s + self._rng.expovariate(per_s)) < until_s:
            yield at_s

    def _run_until(self, until_s: float) -> None:
        heap = self._heap
        while heap and heap[0][0] <= until_s:
            self.now, _, node, bits, size, happen = heappop(heap)
            if happen is None:
                self._receive(node, bits, size)
            else:
                happen()
        self.now = until_s

    def _add(self, *, tracked: bool) -> None:
        node = self._rng.randrange(self._scenario.nodes)
        if not self.alive[node]:
            return
        bit = self._new_bit()
        if tracked:
            change = self._tracked[bit] = Change(self.now)
            self._changes.append(change)
            self._tracked_bits |= bit
        self._known[node] |= bit
        self._forward(node, bit)

    def _new_bit(self) -> int:
        self._bits += 1
        return 1 << (self._bits - 1)

    def _receive(self, node: int, bits: int, size: int) -> None:
        if not self.alive[node]:
            return
        self._bytes_in[node] += size
        self._messages_in += 1
        news = bits & ~self._known[node]
        if not news:
            return
        self._known[node] |= news
        arrived = news & self._tracked_bits
        # `x & -x` is the lowest set bit of x.
        while arrived:
            bit = arrived & -arrived
            arrived ^= bit
            change = self._tracked[bit]
            change.latencies.append(self.now - change.made_at)
        claims = news & self._claim_bits
        # Added keys are always forwarded. A claim is forwarded only if the model of failure detection says so.
        if claims:
            news ^= claims  # take all claims out; the loop puts back those to forward
            while claims:
                bit = claims & -claims
                claims ^= bit
                if self._deaths.hear(node, bit):
                    news |= bit
        self._forward(node, news)

    def _forward(self, node: int, bits: int) -> None:
        if not bits:
            return
        self._pending[node] |= bits
        at_s = self._flush_at[node] if bits & self._claim_bits else self._held_until[node]
        if self.now >= at_s:
            self._flush(node)
        elif at_s < self._due_at[node]:
            self._due_at[node] = at_s
            self.at(at_s, partial(self._flush_if_due, node))

    def _flush_if_due(self, node: int) -> None:
        if self.now >= self._due_at[node]:  # a claim may have brought the publication forward
            self._flush(node)

    def _flush(self, node: int) -> None:
        self._due_at[node] = math.inf
        bits = self._pending[node]
        self._pending[node] = 0
        if not bits or not self.alive[node]:
            return
        self._flush_at[node] = self.now + self._config.coalesce_s
        claims = (bits & self._claim_bits).bit_count()
        additions = bits.bit_count() - claims
        self._pacing[node].record(islice(self._owners, min(additions, OWNERS_MIN)), self.now)
        self._held_until[node] = self.now + self._pacing[node].pause_s(self.now)
        size = self._sizes.news(additions, claims)
        for other in self._neighbours[node]:
            self._send(node, other, bits, size)

    def _send(self, node: int, to: int, bits: int, size: int, round_trips: float = 0.5) -> None:
        if self._scenario.loss and self._rng.random() < self._scenario.loss:
            return
        is_same_zone = self._zones[node] == self._zones[to]
        latency_s = self._scenario.latency_s if is_same_zone else self._scenario.latency_between_s
        self._tie += 1
        at_s = self.now + self._rng.uniform(*latency_s) * 2 * round_trips
        heappush(self._heap, (at_s, self._tie, to, bits, size, None))

    # Anti-entropy and heartbeats.

    def _compare(self, node: int) -> None:
        """Run an anti-entropy round between a node and a neighbour or a random node."""
        if not self.alive[node]:
            return
        self.at(self.now + self._config.sync_s * self._rng.uniform(0.8, 1.2), partial(self._compare, node))
        is_neighbour = self._rng.random() < 0.5
        other = self._rng.choice(self._neighbours[node]) if is_neighbour else self._rng.randrange(self._scenario.nodes)
        if other == node or not self.alive[other]:
            return
        self._bytes_in[other] += self._sizes.compare
        self._messages_in += 1
        differing = (self._known[node] ^ self._known[other]).bit_count()
        if not differing:
            return
        # The expected share of the buckets that contain at least one of the differences.
        share = 1 - (1 - 1 / BUCKETS) ** differing
        self._bytes_in[node] += self._sizes.buckets
        self._bytes_in[other] += self._sizes.versions(share * self._scenario.nodes, share * BUCKETS)
        self._messages_in += 2
        lacking = self._known[other] & ~self._known[node]
        if lacking:
            self._send(other, node, lacking, self._sizes.news(lacking.bit_count(), 0), ROUND_TRIPS_S)

    def _beat(self) -> None:
        """Add one second of heartbeats to the traffic."""
        per_s = 1 / self._config.heartbeat_s
        for node, others in enumerate(self._neighbours):
            if self.alive[node]:
                beats = sum(self.alive[other] for other in others) * per_s * (1 - self._scenario.loss)
                self._bytes_in[node] += round(beats * self._sizes.heartbeat)
                self._messages_in += round(beats)
