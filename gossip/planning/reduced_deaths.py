"""Failure detection in the reduced model (`gossip.planning.reduced`), which simulates large clusters without replicas.

The model identifies a node by its number. A *claim* says that a failed member is suspected by one node, its *accuser*,
or that the member is DOWN. Each claim is one bit, so that a set of claims is a bit mask. The rules follow
`gossip.protocol.failure_detector` and `gossip.state.membership`.

The neighbours of a crashed member see its connection break, and those of a member that lost power miss its heartbeats.
After a direct and an indirect probe they suspect it. Each node that learns of the suspicion starts a timeout. Further
accusers are *confirmations*, which shorten it. A node whose timeout expires declares the member DOWN and hides it at
once. A node that learns of that by gossip hides it after a grace period, or when its own timeout expires.
"""

import math
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Protocol

from gossip.planning.record import DeathOutcome
from gossip.protocol.failure_detector import CHECK_S, CONFIRMATIONS
from gossip.protocol.replica import REVISE_S
from gossip.simulation import CONNECT_S
from gossip.state.membership import GRACE_S

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from gossip.config import Config
    from gossip.planning.record import Record
    from gossip.planning.scenario import Death, Scenario


class Flood(Protocol):
    """The part of the reduced model that spreads claims and keeps the time."""

    now: float

    def at(self, time_s: float, happen: Callable[[], None]) -> None:
        """Schedule a callback at a simulated time."""

    def claim(self, node: int, bit: int) -> None:
        """Publish a claim from a node."""

    def new_claim(self) -> int:
        """Allocate the bit for a new claim."""

    def neighbours(self, node: int) -> list[int]:
        """Return a node's neighbours."""


@dataclass(slots=True)
class _Suspicion:
    """One node's suspicion of one failed member.

    - `started`: when the node learned of the first claim.
    - `confirmed`: when it learned of a second accuser.
    - `accusers`: how many members it knows to suspect the failed one.
    - `expires`: when it will declare the member DOWN itself.
    - `down`: whether it already considers the member DOWN.
    """

    started: float
    confirmed: float = inf
    accusers: int = 0
    expires: float = inf
    down: bool = False


@dataclass(slots=True)
class _Victim:
    """A failed member.

    `down_bit` is the bit that stands for the claim that the member is DOWN, or 0 before any node has made that claim.
    `hidden` counts the nodes that have hidden the member, including those that have failed since.
    """

    name: str
    outcome: DeathOutcome
    down_bit: int = 0
    hidden: int = 0
    suspicions: dict[int, _Suspicion] = field(default_factory=dict)


class Deaths:
    """Tracks the failed nodes, and what each other node knows about them."""

    def __init__(self, scenario: Scenario, config: Config, record: Record, dice: random.Random, flood: Flood) -> None:
        self.alive = bytearray(b"\x01" * scenario.nodes)
        self._scenario = scenario
        self._names = scenario.names
        self._config = config
        self._record = record
        self._dice = dice
        self._flood = flood
        self._victims: list[_Victim] = []
        self._claims: dict[int, tuple[_Victim, bool]] = {}
        """For each claim's bit, the member that it is about, and whether it says DOWN."""

    def schedule(self) -> None:
        """Schedule the scenario's failures."""
        for death in self._scenario.deaths:
            self._flood.at(death.at_s, partial(self._die, death))

    def hear(self, node: int, bit: int) -> bool:
        """Handle a claim that is new to a node. Return whether the node forwards it."""
        victim, down = self._claims[bit]
        suspicion = victim.suspicions.setdefault(node, _Suspicion(self._flood.now))
        if suspicion.down:
            return False
        if down:
            self._declare_down(node, victim, suspicion, certain_at=min(suspicion.expires, self._flood.now + GRACE_S))
            return True
        if suspicion.accusers > CONFIRMATIONS:  # more accusers would not shorten the timeout
            return False
        suspicion.accusers += 1
        if suspicion.accusers > 1:
            suspicion.confirmed = min(suspicion.confirmed, self._flood.now)
        suspicion.expires = self._expiry(suspicion)
        self._flood.at(max(suspicion.expires, self._flood.now), partial(self._expire, node, victim, suspicion.expires))
        return True

    def look(self) -> None:
        """Update the detection times of all failures."""
        hiding = {victim.name: victim.hidden for victim in self._victims}
        for outcome in self._record.fates:
            outcome.look(hiding, sum(self.alive), self._record.elapsed_s)

    def _die(self, death: Death) -> None:
        living = [node for node, alive in enumerate(self.alive) if alive]
        dying = self._dice.sample(living, death.nodes)
        names = [self._names[node] for node in dying]
        outcome = DeathOutcome(death, names, seen=dict.fromkeys(names))
        self._record.fates.append(outcome)
        for node in dying:
            self.alive[node] = False
        for node in dying:
            victim = _Victim(self._names[node], outcome)
            self._victims.append(victim)
            heard_at = self._flood.now - self._dice.uniform(0, self._config.heartbeat_s)
            for observer in self._flood.neighbours(node):
                noticed_at = self._flood.now + CONNECT_S
                if death.silently:
                    noticed_at = heard_at + self._config.silence_s + self._dice.uniform(0, CHECK_S)
                verdict_at = noticed_at + 2 * self._config.probe_timeout_s
                self._flood.at(verdict_at, partial(self._suspect, observer, victim))

    def _suspect(self, node: int, victim: _Victim) -> None:
        suspicion = victim.suspicions.get(node)
        if not self.alive[node] or (suspicion is not None and suspicion.down):
            return
        victim.outcome.suspected_at = min(victim.outcome.suspected_at, self._flood.now)
        bit = self._flood.new_claim()
        self._claims[bit] = (victim, False)
        if self.hear(node, bit):
            self._flood.claim(node, bit)

    def _expiry(self, suspicion: _Suspicion) -> float:
        """Return when a suspicion times out.

        Without a confirmation, that is `suspicion_max_s` after the suspicion started. As in Lifeguard, the wait shrinks
        towards `suspicion_min_s` with the logarithm of the number of confirmations. The shortened wait counts from the
        first confirmation, and applies only if it ends earlier.
        """
        least = self._config.suspicion_min_s
        most = self._config.suspicion_max_s
        confirmations = min(suspicion.accusers - 1, CONFIRMATIONS)
        wait_s = most - (most - least) * math.log(confirmations + 1) / math.log(CONFIRMATIONS + 1)
        return min((suspicion.confirmed if confirmations else suspicion.started) + wait_s, suspicion.started + most)

    def _expire(self, node: int, victim: _Victim, expires: float) -> None:
        suspicion = victim.suspicions[node]
        if not self.alive[node] or suspicion.down or suspicion.expires != expires:
            return
        if not victim.down_bit:
            victim.down_bit = self._flood.new_claim()
            self._claims[victim.down_bit] = (victim, True)
        self._declare_down(node, victim, suspicion, certain_at=self._flood.now)
        self._flood.claim(node, victim.down_bit)

    def _declare_down(self, node: int, victim: _Victim, suspicion: _Suspicion, *, certain_at: float) -> None:
        """Mark the member as DOWN at `node`, which hides it no earlier than `certain_at`."""
        suspicion.down = True
        # A node that declares DOWN itself hides the member at once. Others do so at their next periodic check.
        wait_s = self._dice.uniform(0, REVISE_S) if certain_at > self._flood.now else 0.0
        self._flood.at(certain_at + wait_s, partial(self._hide, victim))

    def _hide(self, victim: _Victim) -> None:
        victim.hidden += 1
