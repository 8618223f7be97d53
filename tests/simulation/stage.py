"""Runs a scenario on a simulated cluster, and checks the invariants.

The stage tracks the ground truth: which members run, and which keys each has added. Within `SETTLE_S` after the last
fault, every member must agree with it.
"""

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Final
from unittest import mock

from gossip.protocol.anti_entropy import PART_S
from gossip.simulation import Faults, Port, Simulation
from gossip.state import membership
from gossip.state.membership import DROP_S, MASS_GRACE_S, MASS_MEMBERS_MIN, Visibility
from tests.simulation.released import ReleasedReplica

if TYPE_CHECKING:
    import random
    from collections.abc import Iterable

    from gossip.config import Config
    from gossip.protocol.replica import Replica
    from gossip.simulation import Snapshot
    from tests.simulation.released import Released
    from tests.simulation.scenario import Scenario

SETTLE_S: Final = 60.0
DETECTION_S: Final = 16.0
"""The time allowed to hide a failed member: 13 s after a power loss, plus a margin for slow networks."""
GENTLE: Final = {"change", "crash", "replace"}
"""`DETECTION_S` is checked only in scenarios with just these steps and few failures. A restart resets an observer."""
BROKEN_OFF_S: Final = 2 * PART_S
"""The longest time for which the data of an interrupted transfer may be kept."""
DROPPED_S: Final = DROP_S + 60.0
"""The time after which the keys of a failed member must have been dropped."""
QUIET_S: Final = 3.0
"""A run ends once the cluster has agreed with the truth for this time, with no running member ranked last. One run in
`FULL_SHARE` continues to the end.
"""
FULL_SHARE: Final = 50
CHECK_EVERY: Final = 400
NEIGHBOUR_BYTES_S: Final = 600.0
"""The idle traffic allowed to a member, per second and other member."""
UNREACHED_BYTES_S: Final = 1500.0
"""The extra traffic allowed if one member is unreachable. Anti-entropy finds the same difference with it repeatedly."""
EVENT_BYTES: Final = 5000.0
"""The traffic allowed to a member for each step and other member: two anti-entropy rounds of 2.1 KB, and records."""
KEY_BYTES: Final = 45.0
"""The traffic allowed for one new 33-byte key of an owner."""
KEYS_CHECKED_MAX: Final = 1000
"""With this many keys, the history of the sets is not recorded or checked."""


class _Cluster(Simulation):
    """A simulation in which some nodes run the last release."""

    released: Released | None
    old: set[str]

    def create(self, config: Config, counter: int, rng: random.Random) -> Replica:
        if config.name not in self.old:
            return super().create(config, counter, rng)
        assert self.released is not None
        return ReleasedReplica(self.released, config, counter, rng)  # type: ignore[return-value]


class Stage:
    """One run of a scenario, with a method for each kind of step.

    A step that is impossible does nothing, because shrinking may have removed the steps that it depends on.
    """

    def __init__(self, scenario: Scenario, released: Released | None = None) -> None:
        self._scenario = scenario
        latency_s = scenario.latency_s
        network = Faults(latency_s=(latency_s * 0.5, latency_s * 1.5), ordered=True)
        checked = sum(scenario.keys.values()) < KEYS_CHECKED_MAX
        self.cluster = _Cluster(scenario.seed, (), network, check_every=CHECK_EVERY if checked else 0, decode_every=50)
        self.cluster.released = released
        self._old = set(scenario.released)
        self.cluster.old = self._old
        self._up: set[str] = set()
        self._keys: dict[str, dict[bytes, None]] = {}
        self._snapshots: dict[str, tuple[Snapshot, dict[bytes, None]]] = {}
        self._shut = ""
        self._allowed_bytes: Counter[str] = Counter()
        """The traffic allowed to each member for the steps so far, in addition to idle traffic."""
        self._ended: dict[str, float] = {}
        """When each stopped member ended, on a clock that includes the time that all machines slept."""
        self._slept_s = 0.0
        self._patient = False
        self._most: Counter[str] = Counter()
        """Each member's peak number of keys. It may have failed before the others learned of its removals."""

    def play(self) -> list[str]:
        """Run all steps, let the cluster settle, and return the violations."""
        limit = self._scenario.members_max or membership.MEMBERS_MAX
        with mock.patch.object(membership, "MEMBERS_MAX", limit):
            for number, (name, keys) in enumerate(self._scenario.keys.items()):
                self._keys[name] = dict.fromkeys(_key(number * 7 + key) for key in range(keys))
                self.start(name)
            for step in self._scenario.steps:
                self.cluster.run(step.at_s - self.cluster.now)
                getattr(self, step.what)(*step.arguments, **step.options)
                self._allow(events=1)
                self._allow_again()
            return self._settle()

    # The steps.

    def start(self, name: str, *, changed: int = 0, version: str = "") -> None:
        if name in self._up or name not in self._keys:
            return
        keys = self._keys[name]
        # A member that lost its epoch file sends all its keys again.
        known = name in self.cluster.hosts and self.cluster.hosts[name].counter
        self._allow(events=1, keys=changed if known else len(keys), newcomer=name)
        for key in list(keys)[:changed]:
            del keys[key]
        keys.update(dict.fromkeys(b"%s %d %d" % (name.encode(), self.cluster.events, n) for n in range(changed)))
        if version:
            (self._old.add if version == "released" else self._old.discard)(name)
        self.cluster.start(name, keys)
        self._up.add(name)
        self._ended.pop(name, None)

    def crash(self, name: str, *, silently: bool, lose_epoch: bool = False) -> None:
        if name in self._up:
            self.cluster.crash(name, silently=silently, lose_epoch=lose_epoch)
            self._end(name)

    def leave(self, name: str) -> None:
        if name in self._up:
            self.cluster.leave(name)
            self._end(name)

    def _allow(self, *, events: int = 0, keys: int = 0, copies: int = 0, newcomer: str = "") -> None:
        """Raise each member's traffic allowance for a step.

        `keys` are received once, and `copies` once from each neighbour. A `newcomer` also receives the keys of all
        members.
        """
        others = len(self._keys) - 1
        each = others * (EVENT_BYTES * events + KEY_BYTES * copies) + KEY_BYTES * keys
        self._most |= Counter({name: len(keys) for name, keys in self._keys.items()})
        self._allowed_bytes.update(dict.fromkeys(self._keys, round(each)))
        if newcomer:
            self._allowed_bytes[newcomer] += round(KEY_BYTES * sum(map(len, self._keys.values())))

    def _allow_again(self) -> None:
        """Allow the traffic to repeat the transfers that this step may have interrupted."""
        ends = {owner: self.cluster.replica(owner).set.at(owner) for owner in self.cluster.running()}
        for name in ends:
            held = self.cluster.replica(name).set
            missing = sum(len(self._keys[owner]) for owner, (epoch, _) in ends.items() if held.at(owner)[0] != epoch)
            self._allowed_bytes[name] += round(KEY_BYTES * missing)

    def _end(self, name: str) -> None:
        self._up.remove(name)
        self._ended[name] = self._time()

    def replace(self, gone: str, name: str, *, same_address: bool) -> None:
        if gone in self._keys and gone not in self._up and name not in self._keys:
            self._snapshots.pop(gone, None)  # its address is taken
            self._keys[name] = dict(self._keys[gone])
            self._allow(events=1, keys=len(self._keys[name]), newcomer=name)
            self.cluster.start(name, self._keys[name], instead_of=gone if same_address else "")
            self._up.add(name)

    def change(self, name: str, first: int, add: int, remove: int) -> None:
        if name not in self._up:
            return
        keys = self._keys[name]
        self._allow(copies=add + remove)
        for key in list(keys)[:remove]:
            del keys[key]
            self.cluster.remove(name, key)
        for number in range(first, first + add):
            keys[_key(number)] = None
            self.cluster.add(name, _key(number))

    def stall(self, name: str, duration_s: float) -> None:
        if name in self._up:
            self.cluster.stall(name, duration_s)

    def busy(self, name: str, turn_s: float) -> None:
        if name in self.cluster.hosts:
            self.cluster.hosts[name].turn_s = turn_s

    def part(self, side: Iterable[str]) -> None:
        self.cluster.partition(side)

    def join(self) -> None:
        self.cluster.partition()

    def close(self, name: str, ports: Iterable[str], clients: Iterable[str] | None) -> None:
        self.cluster.close(self._keys if clients is None else clients, name, map(Port, ports))

    def open(self) -> None:
        self.cluster.open()
        if self._shut:
            self.close(self._shut, ("publish", "router"), None)

    def shut(self, name: str) -> None:
        if name in self._up and not self._shut:
            self._shut = name
            self.open()

    def lose(self, loss: float, duplication: float) -> None:
        if loss:
            self._allow(keys=2 * sum(map(len, self._keys.values())))
        self.cluster.faults = replace(self.cluster.faults, loss=loss, duplication=duplication)

    def snapshot(self, name: str) -> None:
        if name in self._up and (snapshot := self.cluster.snapshot(name)):
            self._snapshots[name] = snapshot, dict(self._keys[name])

    def revert(self, name: str) -> None:
        if name in self._snapshots:
            snapshot, keys = self._snapshots[name]
            self._allow(keys=len(keys), newcomer=name)
            self.cluster.restore(name, snapshot)
            self._keys[name] = dict(keys)
            self._up.add(name)
            self._ended.pop(name, None)

    def sleep(self, duration_s: float) -> None:
        unseen = [name for name, ended_at in self._ended.items() if self._time() - ended_at < 2 * DETECTION_S]
        self.cluster.leap(duration_s)
        self._slept_s += duration_s
        self._ended.update(dict.fromkeys(unseen, self._time()))  # their failure is detected only after the sleep
        for name in self.cluster.running():
            # Sets of long-gone members are dropped, and a long-isolated node forgets all members. Both are sent again.
            replica = self.cluster.replica(name)
            estranged = self._slept_s + SETTLE_S > replica.config.forget_s / 2
            lost = self._keys.keys() if estranged else replica.membership.gone.keys() & self._keys.keys()
            if self._slept_s + SETTLE_S > DROP_S:
                self._allowed_bytes[name] += round(KEY_BYTES * sum(len(self._keys[owner]) for owner in lost))

    # The invariants.

    def _settle(self) -> list[str]:
        """Heal the network, wait for convergence, and return the remaining violations."""
        self.lose(0.0, 0.0)
        self.join()
        self.open()
        cluster = self.cluster
        stalled = max((host.stalled_until for host in cluster.hosts.values()), default=0.0)
        cluster.run(max(0.0, stalled - cluster.now))
        gentle = len(self._ended) < MASS_MEMBERS_MIN and all(step.what in GENTLE for step in self._scenario.steps)
        full = self._scenario.seed % FULL_SHARE == 0
        self._patient = not (gentle or full)
        until = cluster.now + (MASS_GRACE_S + DETECTION_S if full else SETTLE_S)
        agreed_at = cluster.now
        while cluster.now < until:
            cluster.run(1.0)
            if gentle and (late := self._ghosts(DETECTION_S)):
                return late
            if self._disagreements():
                agreed_at = cluster.now
            elif not full and cluster.now - agreed_at >= QUIET_S:
                break
        if wrong := self._disagreements():
            return wrong
        if wrong := [*self._wrong_keys(), *self._excess_traffic()]:
            return wrong
        if self._excess_pairs():
            cluster.run(BROKEN_OFF_S)
        return self._excess_pairs()

    def _disagreements(self) -> list[str]:
        """Describe the members that have a wrong visibility or an outdated set of a running member."""
        cluster = self.cluster
        running = cluster.running()
        found = [f"{name} stopped by itself" for name in sorted(self._up.difference(running))]
        ends = {name: cluster.replica(name).set.at(name) for name in running}
        for name in running:
            replica = cluster.replica(name)
            others = replica.membership.others
            for other, end in ends.items():
                if other == name:
                    continue
                view = others[other].visibility if other in others else None
                if other == self._shut:
                    if view == Visibility.NORMAL:
                        found.append(f"{name} takes {other} for well, which nobody can reach")
                elif view != Visibility.NORMAL:
                    found.append(f"{name} sees {other} as {view!r}")
                elif replica.set.at(other) != end:
                    found.append(f"{name} has {replica.set.at(other)} of {other}, which is at {end}")
        return found + self._ghosts()

    def _ghosts(self, after_s: float = 0.0) -> list[str]:
        """Describe the members that still list a member that ended more than `after_s` ago.

        After an apparent mass failure, the failed members stay ranked last for a while. That is accepted if `_patient`
        is set.
        """
        found = []
        for name in self.cluster.running():
            replica = self.cluster.replica(name)
            for ghost in (member.name for member in replica.lookup.members() if member.name in self._ended):
                gone_s = self._time() - self._ended[ghost]
                last = replica.membership.others[ghost].visibility == Visibility.LAST
                if gone_s > after_s and not (last and self._patient):
                    found.append(f"{name} sees {ghost}, which is gone for {gone_s:.0f} s")
        return found

    def _time(self) -> float:
        return self.cluster.now + self._slept_s

    def _excess_pairs(self) -> list[str]:
        """Describe the members that hold more pairs than the running and recently ended members account for.

        The keys of an unreachable member are left out, because the others may not know them.
        """
        kept = self._up.union(name for name, at in self._ended.items() if self._time() - at < DROPPED_S)
        most = sum(self._most[name] for name in kept - {self._shut})
        found = []
        for name in self.cluster.running():
            held = self.cluster.replica(name).set
            pairs = held.index.pairs - len(held.elements(self._shut))
            if pairs > most:
                found.append(f"{name} keeps {pairs} pairs of {most}")
        return found

    def _excess_traffic(self) -> list[str]:
        """Describe the members that received more traffic than their allowance."""
        always = NEIGHBOUR_BYTES_S * (len(self._keys) - 1) * self.cluster.now
        always += UNREACHED_BYTES_S * self.cluster.now if self._shut else 0.0
        return [
            f"{name} was sent {host.bytes_in} bytes, {host.bytes_in / allowed:.1f} times what happened accounts for"
            for name, host in self.cluster.hosts.items()
            if host.bytes_in > (allowed := self._allowed_bytes[name] + always)
        ]

    def _wrong_keys(self) -> list[str]:
        """Describe the members that hold the wrong keys of a running owner."""
        found = []
        for name in self.cluster.running():
            replica = self.cluster.replica(name)
            for owner in self._up - {self._shut}:
                held = Counter(key for _, key in replica.set.elements(owner))
                if held != Counter(self._keys[owner].keys()):
                    found.append(f"{name} names wrong keys of {owner}")
        return found


def _key(number: int) -> bytes:
    return b"%033d" % number
