"""The state of each registry: whether it answers, how fast it sends, and whether only this agent cannot reach it.

Failures and rates are reported to the operator. A rate covers all concurrent downloads from a registry.

After an error, a registry is left alone for a moment and asked again, for some seconds. If that was in vain, no other
client waits for it until it has served something: their runtimes are sent to the registry at once.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.core.content.throughput import FLOOR_BYTES_S
from mirror.core.registry_state import State, Status

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("mirror.outages")

LATELY_S: Final = 600.0
"""How long it is told. Longer tells what is over; shorter forgets it before somebody looks."""
MEASURED_S: Final = 2.0
"""What comes within less says nothing of a rate."""
WAITED_S: Final = 4.0
"""How long it is asked again, or once if it wants to be left alone for longer."""
IN_VAIN_S: Final = 60.0
"""How long one is left alone for which clients waited in vain: longer than any waits."""
MIRROR_S: Final = 15.0
"""How long an answer of a registry's mirror counts as recent: longer than a pull waits for a tag."""
REGISTRIES_MAX: Final = 256


_EFFECT: Final = "Tags resolve to their last known image, and images that no node holds cannot be pulled"
_BEGINNINGS: Final = {
    State.DOWN: f"%s is down: %s. {_EFFECT}",
    State.RATE_LIMITED: f"%s limits the request rate: %s. {_EFFECT}",
    State.CUT_OFF: "the runtime reaches %s, but the agent does not: %s. The runtime now asks that registry itself, "
    "and nodes still share layers. Give the agent the runtime's proxy (HTTPS_PROXY, HTTP_PROXY), its CA (ca_file), "
    "and the same name servers and firewall rules",
}
_ENDS: Final = {
    State.DOWN: "%s is up again: the outage ended after %.0f s",
    State.RATE_LIMITED: "%s is up again: the rate limit ended after %.0f s",
    State.CUT_OFF: "the agent reaches %s again, after %.0f s",
}


@dataclass(slots=True)
class _Registry:
    state: State | None = None
    state_since: float = 0.0
    state_at: float = 0.0
    reason: str = ""
    silent: str = ""
    silent_at: float = 0.0
    silent_since: float = 0.0
    has_answered: bool = False
    had_token_server: bool = False
    limits_downloads: bool = False
    mirror_status: int = 0
    mirror_at: float = float("-inf")
    untrusted: str = ""
    untrusted_url: str = ""
    untrusted_at: float = float("-inf")
    bytes_s: float = 0.0
    slow_at: float = float("-inf")
    coming: int = 0
    since: float = 0.0
    taken: int = 0
    refused_at: float = float("-inf")
    left_alone_s: float = 0.0


class Condition:
    """The registries that were asked, by name."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._registries: OrderedDict[str, _Registry] = OrderedDict()

    def states(self) -> dict[str, Status]:
        """The status of each registry. A failure that no request has confirmed for `LATELY_S` is left out."""
        return {name: status for name in self._registries if (status := self.status(name))}

    def status(self, name: str) -> Status | None:
        """The status of one registry; None if it is not known."""
        registry, now = self._registries.get(name), self._clock()
        if registry is None or registry.state is None:
            return None
        if registry.state in {State.DOWN, State.RATE_LIMITED} and now - registry.state_at > LATELY_S:
            return None
        return Status(registry.state, now - registry.state_since, registry.reason)

    def is_down(self, name: str) -> bool:
        """Whether a registry has an outage."""
        status = self.status(name)
        return status is not None and status.state is State.DOWN

    def report(self, name: str, state: State, reason: str = "") -> None:
        """Set or confirm a registry's state. A change is logged."""
        registry, now = self._of(name), self._clock()
        if state is not registry.state or self.status(name) is None:
            if state is not State.UP:
                log.warning(_BEGINNINGS[state], name, reason)
            elif registry.state is not None:
                log.info(_ENDS[registry.state], name, now - registry.state_since)
            registry.state, registry.state_since, registry.limits_downloads = state, now, False
        registry.state_at, registry.reason = now, reason

    def resolved(self, name: str) -> None:
        """A tag was resolved, perhaps by another node. Docker Hub does that while it limits downloads."""
        status = self.status(name)
        if status is None or not (status.state is State.CUT_OFF or self._of(name).limits_downloads):
            self.report(name, State.UP)

    def download_limited(self, name: str, why: str) -> None:
        """A rate limit has prevented the download of a manifest."""
        self.report(name, State.RATE_LIMITED, why)
        self._of(name).limits_downloads = True

    def downloaded(self, name: str) -> None:
        """The registry has sent a manifest."""
        if self._of(name).limits_downloads:
            self.report(name, State.UP)

    def token_server_answered(self, name: str) -> None:
        """The registry's token server has answered, with any status."""
        self._of(name).had_token_server = True

    def had_token_server(self, name: str) -> bool:
        """Whether that has ever happened."""
        return self._of(name).had_token_server

    @property
    def cut_off(self) -> dict[str, str]:
        """The registries that the runtime reaches and this agent does not, each with the agent's failure."""
        return {name: each.reason for name, each in self._registries.items() if each.state is State.CUT_OFF}

    def silent(self, name: str, why: str) -> None:
        """It did not answer."""
        registry = self._of(name)
        if not registry.silent:
            registry.silent_since = self._clock()
        registry.silent, registry.silent_at = why, self._clock()

    def answered(self, name: str) -> None:
        """It did, whatever it said."""
        registry = self._of(name)
        registry.silent, registry.has_answered = "", True

    def failing_s(self, name: str) -> float | None:
        """For how long the registry has not answered this agent; None if it never did."""
        registry = self._of(name)
        if not registry.has_answered:
            return None
        return self._clock() - registry.silent_since if registry.silent else 0.0

    def mirror_refused(self, name: str, status: int) -> None:
        """One of the registry's other mirrors is up, but did not serve a request."""
        registry = self._of(name)
        registry.mirror_status, registry.mirror_at = status, self._clock()

    def mirror_status(self, name: str) -> int:
        """The status, if that has just happened; otherwise 0."""
        registry = self._of(name)
        return registry.mirror_status if self._clock() - registry.mirror_at < MIRROR_S else 0

    def mirror_untrusted(self, name: str, why: str, url: str = "") -> None:
        """The agent lacks the CA of one of the registry's other mirrors."""
        registry = self._of(name)
        registry.untrusted, registry.untrusted_url, registry.untrusted_at = why, url, self._clock()

    def untrusted_mirror(self, name: str) -> str:
        """The failure, if that has just happened; otherwise ""."""
        registry = self._of(name)
        return registry.untrusted if self._clock() - registry.untrusted_at < MIRROR_S else ""

    def mirror_reached(self, name: str, url: str | None = None) -> None:
        """The mirror at `url` answered, or with None, some mirror served. A missing CA may no longer matter then."""
        registry = self._of(name)
        if registry.untrusted and url in {None, registry.untrusted_url}:
            registry.untrusted = ""
            self.reached(name)

    def reached(self, name: str) -> None:
        """The registry answered a check, so the agent is not cut off."""
        if name in self.cut_off:
            self.report(name, State.UP)

    def refuses(self, name: str, retry_s: float) -> float:
        """It wants to be left alone for so long; returns for how long it is."""
        registry, now = self._of(name), self._clock()
        refused_for_s = now - registry.refused_at
        if refused_for_s > LATELY_S:
            registry.refused_at, registry.left_alone_s = now, retry_s
        elif refused_for_s >= max(registry.left_alone_s, WAITED_S):
            return max(retry_s, IN_VAIN_S)
        return retry_s

    def gives(self, name: str) -> None:
        """It is in order."""
        registry = self._of(name)
        registry.refused_at = float("-inf")
        if registry.state is None:
            self.report(name, State.UP)

    def begins(self, name: str) -> None:
        """An object comes from it."""
        registry = self._of(name)
        if not registry.coming:
            registry.since, registry.taken = self._clock(), 0
        registry.coming += 1

    def ends(self, name: str, taken: int) -> None:
        """So much of it came."""
        registry = self._of(name)
        registry.coming -= 1
        registry.taken += taken
        took_s = self._clock() - registry.since
        if not registry.coming and took_s >= MEASURED_S:
            registry.bytes_s, slow = registry.taken / took_s, registry.taken < FLOOR_BYTES_S * took_s
            registry.slow_at = self._clock() if slow else float("-inf")

    def silences(self, within_s: float = LATELY_S) -> dict[str, str]:
        """Those that did not answer the last time, each with the reason."""
        since = self._clock() - within_s
        return {name: each.silent for name, each in self._registries.items() if each.silent and each.silent_at > since}

    def slow(self) -> dict[str, int]:
        """Those that gave little the last time, each with its bytes a second."""
        since = self._clock() - LATELY_S
        return {name: int(each.bytes_s) for name, each in self._registries.items() if each.slow_at > since}

    def _of(self, name: str) -> _Registry:
        registry = self._registries.setdefault(name, _Registry())
        self._registries.move_to_end(name)
        while len(self._registries) > REGISTRIES_MAX and not next(iter(self._registries.values())).coming:
            self._registries.popitem(last=False)
        return registry
