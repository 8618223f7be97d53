"""Runs a whole cluster of real `Replica`s in one thread, in simulated time, on an unreliable network.

A run is determined by its random seed, whatever the PYTHONHASHSEED. Each node's clock has its own offset, which exposes
code that compares the clocks of two nodes. Every message is encoded to count its bytes, and is decoded again unless
`decode_every` skips that.

While checks are on, the simulation keeps a *history*: the elements of every owner's set at each version. A check
compares a replica's copy of each set with the history at the same version.

`Machine.life` is a counter that increases when a machine's process starts or ends. An event for a process carries that
number, and is dropped if the number has changed.

A machine (`host` in the code) has two ports. `Machine.port` is its publish port, and the next number is its router
port. A `listener` is a machine that subscribes to another one's publish port.

Bandwidth, queues and CPU time are not modelled, except as a busy event loop (`Machine.turn_s`).
"""

import copy
import random
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf, nextafter
from typing import TYPE_CHECKING, Final

from gossip.config import Config
from gossip.counters import Counters
from gossip.protocol.outputs import Conflict, Link, Publish, Reply, SaveEpoch, SaveKeys, Send, Unlink
from gossip.protocol.replica import Replica
from gossip.simulated_network import Change, Faults, Machine, Network, Port
from gossip.state.membership import Claim, Visibility
from gossip.wire.messages import CLAIMS_PER_MESSAGE_MAX, Part, Sender

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from gossip.protocol.outputs import Output
    from gossip.state.epoch import Addition, Epoch
    from gossip.state.membership import Member
    from gossip.wire.messages import Message

__all__ = ["Faults", "Port", "Simulation", "Snapshot"]

FIRST_PORT: Final = 1001
CONNECT_S: Final = 0.002
RECONNECT_S_MAX: Final = 0.2
"""The interval at which ZeroMQ retries a connection to a process that is not running."""
SEEK_S: Final = 1.0
"""The time between attempts to join while a node knows no other member."""
REJOIN_S: Final = 10.0
"""How often a node that has joined still contacts one seed."""
ROUNDING_S: Final = 1e-9
"""The tolerance for rounding errors when a deadline is compared with a machine's clock."""
CHECK_EVERY: Final = 20
"""The default number of inputs, over all nodes, between two checks of a replica's invariants."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A copy of a machine's memory (`replica`) and epoch file (`counter`), and the reading of its clock."""

    replica: Replica
    counter: int
    clock: float


class Simulation(Network):
    """A cluster of simulated nodes. `now` is the time in seconds since the start.

    - `seed` is the random seed of the run.
    - `seeds` names the nodes to join through. If it is empty, all running nodes are seeds.
    - `check_every` is the number of inputs between two checks of the invariants. 0 turns off the checks, which cost far
      more than the simulation itself.
    - `decode_every` trades checking for speed: only one message in this many is decoded from its bytes.
    - `config` has settings for all nodes.
    - `zones` maps node names to zones.
    """

    def __init__(
        self,
        seed: int,
        seeds: Sequence[str],
        faults: Faults | None = None,
        *,
        check_every: int = CHECK_EVERY,
        decode_every: int = 1,
        config: Mapping[str, object] | None = None,
        zones: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(seed, faults or Faults(), decode_every)
        self.seed = seed
        self.hosts: dict[str, Machine] = {}
        self._seeds = tuple(seeds)
        self._check_every = check_every
        self._config = dict(config or {})
        self._zones = dict(zones or {})
        self._nodes = random.Random(f"{seed} nodes")  # noqa: S311 - reproducible by intention
        self._ports = count(FIRST_PORT, 2)
        self._by_port: dict[int, Machine] = {}
        """The machine that currently has each router port."""
        self._listeners: dict[int, dict[tuple[int, str], Machine]] = {}
        """For each publish port, its subscribers.

        The inner key is the subscriber's own publish port, and the name of the member that it subscribed to.
        """
        self._acts = 0
        self._history: dict[tuple[str, Epoch, int], list[Addition]] = {}
        self._forked: set[tuple[str, Epoch]] = set()
        """The epochs that were restored from a snapshot, and therefore have more than one history."""

    def replica(self, name: str) -> Replica:
        """Return the replica of a running node."""
        replica = self.hosts[name].replica
        assert replica is not None, f"{name} does not run"
        return replica

    def running(self) -> list[str]:
        """Return the names of the running nodes."""
        return [name for name, host in self.hosts.items() if host.replica is not None]

    # Actions on nodes.

    def start(self, name: str, keys: Iterable[bytes] = (), *, instead_of: str = "") -> None:
        """Start or restart a node with these keys. With `instead_of`, it takes over that node's address."""
        if instead_of:
            self._assign_address(name, self.hosts[instead_of].port)
        host = self._boot(name, keys)
        self._seek(host, host.life)

    def start_acquainted(self, content: Mapping[str, Sequence[bytes]]) -> None:
        """Start nodes that already know each other and each other's keys, without simulating the joins."""
        hosts = [self._boot(name, keys) for name, keys in content.items()]
        claims = [Claim(self.replica(host.name).me) for host in hosts]
        snapshots = [self.replica(host.name).set.snapshot(host.name) for host in hosts]
        parts = [
            Part(
                1,
                last=True,
                claims=tuple(claims[at : at + most]),
                deltas=tuple(filter(None, snapshots[at : at + most])),
            )
            for most in (CLAIMS_PER_MESSAGE_MAX,)
            for at in range(0, len(claims), most)
        ]
        for host in hosts:
            replica = self.replica(host.name)
            source = hosts[0] if host is not hosts[0] else hosts[-1]
            sender = Sender(source.name, self.replica(source.name).me.epoch)
            for part in parts:
                self.act(host, replica.receive(sender, part, host.clock(self.now)))
            self._seek(host, host.life, first=False)

    def crash(self, name: str, *, lose_epoch: bool = False, silently: bool = False) -> None:
        """Kill a node's process.

        If `lose_epoch` is true, its epoch file is lost too. If `silently` is true, its connections do not break, as
        after a power loss.
        """
        self._end(self.hosts[name], lose_epoch=lose_epoch, silently=silently)

    def leave(self, name: str) -> None:
        """Stop a node's process gracefully."""
        host = self.hosts[name]
        self.act(host, self.replica(name).leave(host.clock(self.now)))
        self.crash(name)

    def stall(self, name: str, duration_s: float) -> None:
        """Pause a node. Its timers and incoming messages are handled afterwards."""
        host = self.hosts[name]
        host.stalled_until = max(host.stalled_until, self.now + duration_s)

    def leap(self, duration_s: float) -> None:
        """Advance the clocks of all machines without running anything, as if all slept. This skips days quickly."""
        for host in self.hosts.values():
            host.clock_s += duration_s

    def snapshot(self, name: str) -> Snapshot | None:
        """Copy a machine's state. Return None during a multi-step task, because its generator cannot be copied."""
        host = self.hosts[name]
        try:
            return Snapshot(copy.deepcopy(self.replica(name)), host.counter, host.clock(self.now))
        except TypeError:
            return None

    def restore(self, name: str, snapshot: Snapshot) -> None:
        """Restore a machine and its clock from a snapshot. All its connections break."""
        host = self.hosts[name]
        if host.replica is not None:
            self._end(host)
        host.replica = replica = copy.deepcopy(snapshot.replica)
        host.counter = snapshot.counter
        host.clock_s = snapshot.clock - self.now
        self._forked.add((name, replica.me.epoch))
        self._reconnect_subscribers(host)
        for name_of_other, other in replica.membership.linked.items():
            self._link(host, other.member)
            self.at(self.now, partial(self._disconnected, host, host.life, name_of_other))
        self.act(host, replica.tick(host.clock(self.now)))
        self._seek(host, host.life, first=False)

    def add(self, name: str, key: bytes, *, tracked: bool = False) -> None:
        """Add a key on a node. If `tracked`, its latency to every other node is recorded in `changes`."""
        host = self.hosts[name]
        outputs = self.replica(name).add(key, host.clock(self.now))
        if tracked:
            change = Change(self.now)
            self.changes.append(change)
            for other in self.hosts.values():
                if other.replica is not None and other is not host:
                    other.awaits[(name, *self.replica(name).set.at(name))] = change
        self.act(host, outputs)

    def remove(self, name: str, key: bytes) -> None:
        """Remove a key on a node."""
        host = self.hosts[name]
        self.act(host, self.replica(name).remove(key, host.clock(self.now)))

    # Checks.

    def check(self) -> None:
        """Assert every replica's invariants, and that its cells match their owners' histories.

        That is invariant I2 of `gossip.state.or_set`. Epochs that were restored from a snapshot are not compared.
        """
        for name in self.running():
            self._check(self.replica(name))

    def differences(self) -> list[str]:
        """Describe how the running nodes disagree. The list is empty if they have converged."""
        running = self.running()
        found = []
        for name in running:
            replica = self.replica(name)
            others = sorted(member.name for member in replica.lookup.members())
            if others != sorted(set(running) - {name}):
                found.append(f"{name} sees {others}")
            found.extend(
                f"{name} has another set of {owner}"
                for owner in running
                if replica.set.elements(owner) != self.replica(owner).set.elements(owner)
            )
        return found

    def views(self, of: str) -> list[Visibility | None]:
        """Return a member's visibility on each other running node, or None where it is unknown."""
        others = [self.replica(name).membership.others.get(of) for name in self.running() if name != of]
        return [None if other is None else other.visibility for other in others]

    # Internals.

    def _check(self, replica: Replica) -> None:
        replica.check()
        for owner in replica.set.cells:
            epoch, version = replica.set.at(owner)
            held = replica.set.elements(owner)
            if (owner, epoch) in self._forked:
                continue
            assert self._history.get((owner, epoch, version)) == held, (
                f"seed {self.seed}: {replica.me.name} holds what {owner} never had at {epoch}, {version}"
            )

    def _record_version(self, host: Machine, replica: Replica) -> None:
        """Record the current version of a node's own set in the history."""
        current = replica.set.at(host.name)
        before = host.stood
        if current == before:
            return
        host.stood = current
        self._history.setdefault((host.name, *current), replica.set.elements(host.name))
        if before is not None and before[0] != current[0]:
            # The running node has begun a new epoch, which starts with the same keys as the previous one (the *base*).
            # Other replicas may hold just that base under the new epoch, so the history needs that version too.
            size = replica.set.head().base_count
            if (base := self._history.get((host.name, before[0], size))) is not None:
                self._history.setdefault((host.name, current[0], size), base)

    def _boot(self, name: str, keys: Iterable[bytes]) -> Machine:
        host = self.hosts.get(name)
        if host is None or self._by_port[host.port + 1] is not host:
            host = self._assign_address(name, next(self._ports))
        assert host.replica is None, f"{name} runs already"
        host.life += 1
        ports = {"publish_port": host.port, "router_port": host.port + 1}
        config = Config(name, zone=host.zone, **ports, **self._config)  # type: ignore[arg-type]
        rng = random.Random(self._nodes.getrandbits(64))  # noqa: S311
        host.replica = self.create(config, host.counter, rng)
        for key in keys:
            host.replica.add(key, host.clock(self.now))
        self.act(host, host.replica.start(host.clock(self.now)))
        self._reconnect_subscribers(host)
        return host

    def create(self, config: Config, counter: int, rng: random.Random) -> Replica:
        """Create the replica for a starting node."""
        saved_counter, keys = self.hosts[config.name].saved
        # The saved keys are valid only if they are from the end of the latest epoch, which a crash prevents.
        former = keys if saved_counter == counter else ()
        replica = Replica(config, counter=counter, rng=rng, counters=Counters(), former=former)
        if former:  # the epoch starts with these keys, in a state that `_record_version` never sees
            self._history[config.name, replica.me.epoch, len(former)] = list(enumerate(sorted(former), 1))
        return replica

    def _assign_address(self, name: str, port: int) -> Machine:
        """Move a node and its disk to a machine with this address."""
        host = self.hosts.get(name)
        if host is None:
            clock_s = float(round(self._nodes.uniform(0, 1e6)))  # whole seconds, so that heartbeats coincide
            host = self.hosts[name] = Machine(name, self._zones.get(name, ""), port, clock_s)
        host.port = port
        self._by_port[port + 1] = host
        return host

    def _reconnect_subscribers(self, host: Machine) -> None:
        """Schedule the reconnects of the subscribers to a machine's publish port."""
        for (_, expected_name), listener in self._listeners.get(host.port, {}).items():
            due = self.now + CONNECT_S + self.dice.uniform(0, RECONNECT_S_MAX)
            self.at(due, partial(self._connected, listener, listener.life, expected_name))

    def act(self, host: Machine, outputs: Sequence[Output], asker: tuple[Machine, int] | None = None) -> None:
        """Carry out a replica's outputs and set its timer. `asker` is the machine and process that replies go to."""
        replica = host.replica
        assert replica is not None
        if self._check_every:
            self._record_version(host, replica)
            self._acts += 1
            if self._acts % self._check_every == 0:
                self._check(replica)
        for output in outputs:
            self.perform(host, output, asker)
            if host.replica is not replica:
                return
        host.deadline = replica.deadline
        due = host.deadline - host.clock_s
        if due < host.timer_at:
            host.timer_at = due
            # Work that is already due runs in the next loop iteration.
            turn = host.turn(max(nextafter(self.now, inf), due)) if host.turn_s else max(self.now, due)
            self.at(turn, partial(self._tick, host, host.life, due))

    def perform(self, host: Machine, output: Output, asker: tuple[Machine, int] | None) -> None:
        """Carry out one output of a replica."""
        match output:
            case Publish(sender, message):
                self._publish(host, sender, message)
            case Send(sender, to, message):
                receiver = self._by_port.get(to.router_port)
                if receiver is not None and self.reaches(host, receiver, Port.ROUTER):
                    self.dispatch(host, sender, message, [(receiver, receiver.life)])
            case Reply(sender, message):
                # A reply uses the connection of the request, whichever side opened it.
                if asker is not None and any(
                    self.reaches(*two, Port.ROUTER) for two in ((asker[0], host), (host, asker[0]))
                ):
                    self.dispatch(host, sender, message, [asker])
            case Link(to):
                self._link(host, to)
            case Unlink(name):
                self._listeners[host.listens_to.pop(name)].pop((host.port, name), None)
            case SaveEpoch(counter):
                host.counter = counter
            case SaveKeys(counter, keys):
                host.saved = counter, keys
            case Conflict():
                self._end(host)

    def _end(self, host: Machine, *, lose_epoch: bool = False, silently: bool = False) -> None:
        host.replica = None
        host.life += 1
        for name, port in host.listens_to.items():
            self._listeners[port].pop((host.port, name), None)
        host.listens_to.clear()
        host.timer_at = inf
        host.stalled_until = 0.0
        host.awaits.clear()
        if lose_epoch:
            host.counter = 0
        if not silently:
            for (_, expected_name), listener in self._listeners.get(host.port, {}).items():
                self.at(self.now + CONNECT_S, partial(self._disconnected, listener, listener.life, expected_name))

    def _link(self, host: Machine, to: Member) -> None:
        before = host.listens_to.get(to.name)
        if before is not None:
            self._listeners[before].pop((host.port, to.name), None)
        host.listens_to[to.name] = to.publish_port
        self._listeners.setdefault(to.publish_port, {})[host.port, to.name] = host
        self.at(self.now + CONNECT_S, partial(self._connected, host, host.life, to.name))

    def _connected(self, host: Machine, life: int, name: str) -> None:
        if self._stalled(host, partial(self._connected, host, life, name)):
            return
        publisher = self._by_port.get(host.listens_to.get(name, 0) + 1)
        if host.life != life or host.replica is None or publisher is None or publisher.replica is None:
            return
        if self.reaches(host, publisher, Port.PUBLISH):
            self.act(host, host.replica.connected(name, host.clock(self.now)))

    def _disconnected(self, host: Machine, life: int, name: str) -> None:
        if self._stalled(host, partial(self._disconnected, host, life, name)):
            return
        if host.life == life and host.replica is not None and name in host.listens_to:
            self.act(host, host.replica.disconnected(name, host.clock(self.now)))

    def _stalled(self, host: Machine, resume: Callable[[], None]) -> bool:
        """Return whether a node is paused. If so, schedule `resume` for the end of the pause."""
        stalled = self.now < host.stalled_until
        if stalled:
            self.at(host.stalled_until, resume)
        return stalled

    def _tick(self, host: Machine, life: int, timer_at: float) -> None:
        # Each earlier deadline adds a timer, so ignore the superseded ones.
        if host.life != life or host.replica is None or host.timer_at != timer_at:
            return
        if self._stalled(host, partial(self._tick, host, life, timer_at)):
            return
        host.timer_at = inf
        # Rounding must not leave the clock just before the deadline.
        is_due = host.deadline <= host.clock(self.now) + ROUNDING_S
        self.act(host, host.replica.tick(max(host.clock(self.now), host.deadline)) if is_due else ())

    def _publish(self, host: Machine, sender: Sender, message: Message) -> None:
        listeners = self._listeners.get(host.port)
        if listeners:
            reached = [(other, other.life) for other in listeners.values() if self.reaches(other, host, Port.PUBLISH)]
            self.dispatch(host, sender, message, reached)

    def _seek(self, host: Machine, life: int, *, first: bool = True) -> None:
        """Send `Join` to all seeds if a node knows no other member, and otherwise to one. Schedule the next attempt.

        If `first` is false, this call sends nothing and only schedules the next attempt.
        """
        if host.life != life or host.replica is None:
            return
        if self._stalled(host, partial(self._seek, host, life, first=first)):
            return
        alone = not host.replica.lookup.members()
        if first:
            seeds = [self.hosts[name] for name in self._seeds or self.running() if name in self.hosts]
            seeds = [seed for seed in seeds if seed is not host and self.reaches(host, seed, Port.ROUTER)]
            for seed in seeds if alone else self._nodes.sample(seeds, min(1, len(seeds))):
                self.dispatch(host, *host.replica.join(), [(seed, seed.life)])
        wait_s = SEEK_S if alone else REJOIN_S
        self.at(self.now + wait_s * self._nodes.uniform(0.8, 1.2), partial(self._seek, host, life))
