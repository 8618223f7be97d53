"""One verdict on each peer: up, slow or down. Pure: evidence comes in by method calls, and time is an argument.

- *Up*: there is no evidence against the peer.
- *Slow*: a download from it failed or was too slow in the last `avoid_s`, or it does not answer as a coordinator. It
  is asked last.
- *Down*: a probe failed, or took far longer than another peer's. Until a probe succeeds, it is asked only if nothing
  else works.

`mirror.p2p.peers.probes` sends the probes, `mirror.p2p.peers.download` reports downloads and
`mirror.p2p.coordination.claims` coordinators.

A rate alone says little: a whole rollout may wait for its registry, or share a slow network. So in a rollout the
downloader asks the uploader, which is too slow only if it holds back bytes that it has, and other peers recently sent
much more to one of the two. The floor rate applies where neither is known.

An agent that gets little CPU reads its answers late, and the other nodes of a busy pool are usually just as late. So
the deadlines for answers and probes grow with the recent lag of this agent's own event loop (`allowance_s`). The idea
is the local health multiplier of Lifeguard (Dadgar, Phillips and Currey, 2018).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Final

from mirror.p2p.peers.rates import Rates

NEVER: Final = float("-inf")
FAILURES_IN_A_ROW: Final = 3
"""When this many peers went down and none has answered since, the cause is probably not theirs."""


@dataclass(frozen=True, slots=True)
class Timing:
    """The limits by which a peer is judged. Lenient ones make a dead end cost more; strict ones blame busy peers."""

    lag_poll_s: float = 0.05
    """How often the event loop's lag is measured while something waits for a peer."""
    lag_s_min: float = 0.02
    """A timer may be this late on an idle agent. Only the rest counts as lag."""
    pause_s: float = 0.1
    """This much lag in total is ignored. It is one garbage collection or import, and no sign of a busy node."""
    lag_memory_s: float = 10.0
    lag_factor: float = 4.0
    allowance_s_max: float = 10.0
    """Deadlines grow by `lag_factor` times the lag of the last `lag_memory_s`, up to this limit. It has to stay below
    the time after which a request goes to the registry anyway (15 s)."""

    connect_s: float = 1.0
    handshake_s: float = 2.0
    """The limits for a TCP connection, and for the TLS handshake: a round trip, and the other side's signature."""
    first_bytes_s: float = 3.0
    """How long a peer may take to answer with its first bytes. A stopped process still accepts connections (its kernel
    does), so only this limit detects it."""
    body_silence_s: float = 15.0
    """How long a body may be silent. The peer may be waiting for bytes itself, and dropping it would affect all nodes
    that follow this one. `mirror.p2p.peers.download` drops a stopped or slow peer much sooner."""

    hedge_s_min: float = 0.05
    hedge_s_max: float = 1.0
    """The bounds of the wait before a second peer is asked. A lower minimum doubles the requests on a fast network for
    nothing. A higher maximum lets a peer that hangs cost each pull more."""
    hops_s: float = 1.5
    """How long a search goes on after a peer was full or had no bytes yet. By then another node may lead."""
    hops_s_max: float = 10.0
    """How long any other search goes on."""

    late_factor: float = 4.0
    late_s_min: float = 0.2
    late_s_max: float = 1.0
    """A peer is probed when its response takes `late_factor` times the 90th percentile, within these bounds."""
    probe_factor: float = 2.0
    """The first probe may take this many times as long as a late response, so a peer that is briefly busy passes it."""
    round_trips: float = 12.0
    round_trips_s_max: float = 2.0
    """A probe gets `round_trips` times its connection's handshake on top, up to this limit. Behind a full link it needs
    several slow round trips, while a peer that hangs or loses large packets connects at once."""
    probe_s_max: float = 5.0
    """The limit for later probes. It exceeds the limits for connecting and answering, so the log says which failed."""
    reprobe_s_min: float = 1.0
    reprobe_s_max: float = 30.0
    """The pause between probes of a peer that is down doubles from the first to the second."""

    trickle_s: float = 0.25
    check_s: float = 0.5
    """A download is first checked after `trickle_s`, then every `check_s`. That is more than twice the time for which
    a reader lets bytes gather (`mirror.core.content.socket_to_file`), so bytes that stay unread mean a slow reader."""
    stall_s: float = 1.0
    """The peer is probed when a download has received nothing for this long."""
    slower_factor: float = 16.0
    sample_s_min: float = 0.5
    sample_s_max: float = 2.0
    """The sample may take `slower_factor` times as long as the other peer's, within these bounds (130 and 32 kB/s)."""
    recompare_s: float = 10.0
    """How long a peer that passed is not compared again: the reader is slow, or the peer is busy."""
    needed_s: float = 60.0
    """How long a peer may trickle without going down, once a request had no other source."""

    rate_s: float = 1.5
    slow_rates: int = 2
    """A download is ended after this many low rates in a row, each measured for `rate_s`. One rate is not enough,
    because a connection on a full link has bad moments.
    """
    pace_factor: float = 4.0
    """A rate is too low when other peers send this many times as much. In a healthy rollout they differ by two at most.
    Raising it keeps slow nodes at the head of a chain; lowering it makes nodes switch all the time.
    """
    floor_bytes_s: float = 256_000
    """The lowest rate if there is none to compare with. Raising it leaves more peers that are only busy."""
    buffered_bytes: int = 1_000_000
    """An uploader may be this far ahead without holding anything back, because the bytes are in buffers on the way."""
    steady_factor: float = 3.0
    """A rate is compared with other sources only if two checks in a row differ by less than this factor."""
    fair_s: float = 5.0
    """An uploader that served another node fast enough within this time is not slow itself. The downloader that
    complains then has a bad path or a full link. Each downloader asks twice in this time.
    """

    answer_s: float = 0.5
    """How long a coordinator may take before the next in rank is asked. It is late after a fifth to a half of that."""
    busy_answer_s: float = 1.5
    """How long a coordinator may take if none answered in `answer_s`, or if the blob is large. Giving up costs a second
    copy.
    """
    claim_s: float = 0.02
    """In a large zone that grows by this much for each node: three claims, at a coordinator with 5 % of a core."""
    reask_s: float = 5.0
    """How often a silent coordinator is asked whether it answers again."""

    avoid_s: float = 10.0
    avoid_corrupt_s: float = 300.0
    """How long a peer is slow after a failed download, and after one with wrong bytes."""
    forget_s: float = 60.0
    """How often expired evidence is dropped. Where nodes come and go, names are not used again."""


TIMING: Final = Timing()


class Verdict(Enum):
    """What this agent thinks of a peer."""

    UP = "up"
    SLOW = "slow"
    DOWN = "down"


class Probe(IntEnum):
    """The kinds of probe, by the bytes that each downloads. A larger one also shows what a smaller one does."""

    CONNECT = 0
    SAMPLE = 16 * 1024
    """More than the largest packet (9,000 bytes), and small enough to arrive in a few round trips."""
    COMPARE = 64 * 1024
    """Downloaded from another peer too. A rate limiter often lets some tens of kilobytes pass at once."""


@dataclass(slots=True)
class Download:
    """The evidence about one download: how many bytes `came` and when the last did, and the rate being measured."""

    name: str
    came: int = 0
    moved_at: float = NEVER
    rate_since: float | None = None
    rate_from: int = 0
    reader_was_slow: bool = False
    slow_rates: int = 0


@dataclass(slots=True)
class _Down:
    reason: str
    since: float
    trickles: bool
    failures: int


class Health:
    """The evidence about each peer, by name, and about this agent's own lag."""

    def __init__(self, timing: Timing = TIMING) -> None:
        self.timing = timing
        self.rates = Rates()
        self._lags: deque[tuple[float, float]] = deque()  # when, and how many seconds
        self._lag_s = 0.0  # their sum
        self._down: dict[str, _Down] = {}
        self._silent_since: dict[str, float] = {}
        self._avoided: dict[str, tuple[float, str]] = {}  # until when, and why
        self._needed_until: dict[str, float] = {}
        self._probed_at: dict[tuple[str, int], float] = {}  # by name and size
        self._down_in_a_row = 0
        self._swept_at = self._fair_at = self._slow_until = NEVER
        self.pace = 0.0
        """Bytes a second of this node's recent downloads, weighted towards the last; 0 if there were none."""

    def verdict(self, name: str, now: float) -> Verdict:
        """The verdict on a peer."""
        if name in self._down:
            return Verdict.DOWN
        is_slow = name in self._silent_since or self.avoided(name, now)[0] or self.rates.is_slow(name, now)
        return Verdict.SLOW if is_slow else Verdict.UP

    # This agent's own lag.

    def lagged(self, late_s: float, now: float) -> None:
        """A timer of this agent fired `late_s` late."""
        if late_s > self.timing.lag_s_min:
            self._lags.append((now, late_s - self.timing.lag_s_min))
            self._lag_s += self._lags[-1][1]
        self._forget_lags(now)

    def _forget_lags(self, now: float) -> None:
        while self._lags and self._lags[0][0] <= now - self.timing.lag_memory_s:
            self._lag_s -= self._lags.popleft()[1]

    def allowance_s(self, now: float) -> float:
        """How much to add to a deadline for a peer. It is 0 on an agent that keeps up."""
        self._forget_lags(now)
        return min(self.timing.lag_factor * max(0.0, self._lag_s - self.timing.pause_s), self.timing.allowance_s_max)

    def is_lagging(self, now: float) -> bool:
        """Whether this agent lags so much that the rates it measures say nothing about its peers."""
        return self.allowance_s(now) >= self.timing.allowance_s_max / 2

    # Probes.

    def start_probe(self, name: str, size: int, now: float) -> bool:
        """Whether a probe is due, which then counts as started. It is not due just after an equal or larger one."""
        self._sweep(now)
        pause_s = self.timing.recompare_s if size == Probe.COMPARE else self.timing.reprobe_s_min
        if any(now - self._probed_at.get((name, kind), NEVER) < pause_s for kind in (size, *Probe) if kind >= size):
            return False
        self._probed_at[name, size] = now
        return True

    def probe_passed(self, name: str) -> None:
        """The peer is not down."""
        self._down.pop(name, None)
        self.responded()

    def probe_failed(self, name: str, reason: str, began_at: float, *, counts: bool = True) -> None:
        """A probe got no answer. One that repeats another at once is no further evidence, and never `counts`."""
        before = self._down.get(name)
        self._down_in_a_row += before is None
        self._go_down(name, reason, began_at, trickles=False, failures=int(counts or before is None))

    def probe_trickled(self, name: str, reason: str, began_at: float, now: float) -> None:
        """A sample took longer than `sample_s`. That is still good enough from a peer that is `needed`."""
        if self._is_needed(name, now):
            self.probe_passed(name)
        else:
            self._go_down(name, reason, began_at, trickles=True, failures=1)

    def sample_s(self, other_s: float) -> float:
        """How long a sample may take when another peer's took `other_s`.

        A rate alone says little: this node's link may be full, or the whole network slow. That affects both samples.
        """
        return min(max(self.timing.slower_factor * other_s, self.timing.sample_s_min), self.timing.sample_s_max)

    def responded(self) -> None:
        """Some peer answered a request, so this node's own network works."""
        self._down_in_a_row = 0

    def needed(self, name: str, now: float) -> None:
        """A request has no other source, so a trickle from this peer is better than nothing."""
        self._sweep(now)
        self._needed_until[name] = now + self.timing.needed_s
        if self.trickles(name):
            self.probe_passed(name)

    def down(self) -> dict[str, str]:
        """The peers that are down, each with the reason."""
        return {name: down.reason for name, down in self._down.items()}

    def reason(self, name: str) -> str:
        """Why a peer is down; "" if it is not."""
        return self._down[name].reason if name in self._down else ""

    def down_s(self, name: str, now: float) -> float:
        """How long a peer has been down; 0 if it is not."""
        return now - self._down[name].since if name in self._down else 0.0

    def trickles(self, name: str) -> bool:
        """Whether a peer is down only because it sends next to nothing."""
        return name in self._down and self._down[name].trickles

    def stays_down(self, name: str) -> bool:
        """Whether a later probe failed too. The first can fail because the peer is busy for a moment."""
        return name in self._down and self._down[name].failures > 1

    @property
    def distrusts_all(self) -> bool:
        """Whether `FAILURES_IN_A_ROW` peers went down in a row. Any other peer then has to pass a probe before it is
        asked.
        """
        return self._down_in_a_row >= FAILURES_IN_A_ROW

    # Coordinators.

    def unanswered(self, name: str, since: float) -> None:
        """The peer has not answered as a coordinator since that time."""
        self._silent_since[name] = min(self._silent_since.get(name, since), since)

    def answers_again(self, name: str) -> None:
        """The peer answered as a coordinator, or has left the cluster."""
        self._silent_since.pop(name, None)

    def silent_s(self, name: str, now: float) -> float:
        """How long a peer has not answered as a coordinator; 0 if it answers."""
        return now - self._silent_since.get(name, now)

    # Downloads.

    def progressed(self, download: Download, came: int, now: float) -> Probe | None:
        """Record that `came` bytes have arrived. Returns the probe that the peer has to pass, if it has the
        whole blob.
        """
        is_first = download.moved_at == NEVER
        if is_first or came != download.came:
            download.came, download.moved_at = came, now
        if is_first and came < Probe.COMPARE and not self._is_needed(download.name, now):
            return Probe.COMPARE
        if now - download.moved_at < self.timing.stall_s + self.allowance_s(now):
            return None
        download.moved_at = float("inf")  # one probe for each stall: the reader may have stopped
        return Probe.SAMPLE

    def rate(self, download: Download, now: float, *, reader_is_slow: bool, can_ask: bool) -> float | None:
        """The rate to judge, once every `rate_s`. There is none if the reader or this agent may have caused it.

        A lagging agent blames only an uploader that neither sends nor answers.
        """
        download.reader_was_slow |= reader_is_slow
        if download.rate_since is None or now - download.rate_since < self.timing.rate_s:
            return None
        rate, counts = (download.came - download.rate_from) / (now - download.rate_since), not download.reader_was_slow
        download.rate_since, download.rate_from, download.reader_was_slow = now, download.came, False
        if self.is_lagging(now) and (rate or not can_ask):
            download.slow_rates, counts = 0, False
        return rate if counts else None

    def measured(self, rate: float) -> None:
        """A download in a rollout had this rate."""
        self.pace = (self.pace + rate) / 2 if self.pace else rate

    def should_leave(self, download: Download, rate: float, says_slow: bool | None, now: float) -> bool:
        """Whether to end a download. `says_slow` is the uploader's answer (`too_slow`), or None if there was none."""
        is_slow = rate < self.timing.floor_bytes_s if says_slow is None else says_slow and not self.is_lagging(now)
        download.slow_rates = download.slow_rates + 1 if is_slow else 0
        return download.slow_rates >= self.timing.slow_rates

    def download_failed(self, name: str, reason: str, now: float, *, corrupt: bool = False) -> None:
        """A download from the peer was refused, broke off, was abandoned as too slow, or was `corrupt`."""
        self._sweep(now)
        until = now + (self.timing.avoid_corrupt_s if corrupt else self.timing.avoid_s)
        if until >= self._avoided.get(name, (NEVER, ""))[0]:
            self._avoided[name] = until, reason

    def avoided(self, name: str, now: float) -> tuple[float, str]:
        """For how many more seconds a failed download counts against the peer, and why it failed."""
        until, reason = self._avoided.get(name, (NEVER, ""))
        return (until - now, reason) if until > now else (0.0, "")

    # This node as an uploader.

    def too_slow(self, ahead: float, rate: float, their_pace: float, now: float) -> bool:
        """Whether a downloader should leave this node, which sends at `rate` and has `ahead` more bytes."""
        timing, pace = self.timing, max(self.pace, their_pace)
        if rate >= (pace / timing.pace_factor if pace else timing.floor_bytes_s):
            self._fair_at = now
            return False
        holds_back = self.holds_back(ahead, rate)
        if holds_back and now - self._fair_at > timing.fair_s:
            self._slow_until = now + timing.avoid_s
        return holds_back

    def holds_back(self, ahead: float, rate: float) -> bool:
        """Whether an uploader that sends at `rate` and has `ahead` more bytes could send faster, given its source."""
        return ahead > rate * self.timing.rate_s + self.timing.buffered_bytes

    def is_slow_itself(self, now: float) -> bool:
        """Whether to send new downloaders elsewhere. Otherwise all that leave slow nodes meet at other slow nodes."""
        return now < self._slow_until

    def _is_needed(self, name: str, now: float) -> bool:
        return now < self._needed_until.get(name, NEVER)

    def _go_down(self, name: str, reason: str, began_at: float, *, trickles: bool, failures: int) -> None:
        before = self._down.get(name) or _Down("", began_at, trickles, 0)
        self._down[name] = _Down(reason, before.since, trickles, before.failures + failures)

    def _sweep(self, now: float) -> None:
        if now - self._swept_at >= self.timing.forget_s:
            self._swept_at = now
            self._avoided = {name: avoided for name, avoided in self._avoided.items() if avoided[0] > now}
            self._needed_until = {name: until for name, until in self._needed_until.items() if until > now}
            self._probed_at = {key: at for key, at in self._probed_at.items() if now - at < self.timing.recompare_s}
