"""Decides whether a pull may get a tag's last known image.

That image may be outdated, so the agent should serve it only if a direct pull would fail too. The agent cannot see a
direct pull, and judges from two kinds of evidence:

1. The pull's own failed requests, which the agent repeats at least as often as a runtime would.
2. Two *probes*, one by the agent and one by the runtime. A probe is an anonymous request for a tag that does not exist.

The failed requests count as an outage unless other evidence speaks against it. For example, the probes may show that
the registry is merely slow. Or they show that the agent is *cut off*: the runtime reaches the registry, with a proxy, a
CA or a route that the agent lacks. `decide` has all the rules as one table.

The *token server* is the server that issues the registry's bearer tokens. It can fail while the registry works. *Other
mirrors* are those that the runtime tries besides this agent.

This module has no I/O and no state. `mirror.pull.outages.detection` collects the evidence.

Source: containerd's core/remotes/docker/resolver.go (`retryRequest`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, NamedTuple

TRIES_MAX: Final = 6
"""The number of failures after which a request is no longer repeated, unless it timed out.

containerd sends a request this often after a 429, and from 2.3 on nearly as often after a closed connection.
"""


class Outcome(Enum):
    """How a request of the agent ended."""

    ANSWERED = auto()
    """The registry responded as a working one does: with content, a refusal or a 404. Only probes have this outcome."""
    REFUSED = auto()
    """The registry or its token server refused a request, for example with 401, 403 or 404."""
    UNREACHABLE = auto()
    """No connection was established, or none was tried because the agent is known to be cut off."""
    UNTRUSTED = auto()
    """The agent rejected the certificate or cannot read its CA file, or the server speaks plain HTTP."""
    BROKEN = auto()
    """The server accepted the connection, and then closed it, sent something invalid or sent a redirect that failed."""
    SERVER_ERROR = auto()
    TIMEOUT = auto()
    """The request timed out, or is still running at the end of the pull's wait."""
    RATE_LIMIT = auto()


class Failure(NamedTuple):
    """A failed request.

    `token` is whether it failed at the token server. `text` is the error message, which tells one status from another.
    """

    outcome: Outcome
    token: bool = False
    text: str = ""


class Result(Enum):
    """How the runtime's probe ended."""

    ANSWERED = auto()
    LISTENING = auto()
    """The runtime reached a server through the agent's redirect, but TLS failed.

    The agent may redirect the runtime's probe to the registry (`mirror.pull.outages.probes`). The runtime follows a
    redirect without its TLS settings for the registry, so TLS can fail even at a working registry. The runtime then
    tries the registry with those settings, but reports the earlier TLS error. So it is unknown whether that second
    attempt failed too, or got an answer such as the refusal of a private repository.
    """
    FAILED = auto()
    """The runtime got no answer, or a server error."""
    UNKNOWN = auto()
    """The runtime cannot be asked, or failed without asking this agent, or reported another mirror's answer."""


class Verdict(Enum):
    """What the agent does with a pull."""

    OUTAGE = auto()
    """Serve the last known image."""
    RETRY = auto()
    """Keep repeating the request."""
    FALL_BACK = auto()
    """Leave this request to the runtime."""
    CUT_OFF = auto()
    """Leave all requests for this registry to the runtime, until the registry answers the agent's probe."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """What is known about one pull.

    `failures` are its failed requests, oldest first. `agent` and `runtime` are the outcomes of the two probes. Each is
    None if that probe is still running or was not started.
    """

    failures: tuple[Failure, ...]
    is_overdue: bool = False
    """The time for which the pull may wait for the registry is over (`mirror.upstream.health`)."""
    agent: Outcome | None = None
    runtime: Result | None = None
    token: bool = False
    """A request or the agent's probe failed at the token server, and not at the registry."""
    kept: bool = False
    """The operator's rule `refused` or `deleted` is "keep", so a refusal gets the last known image too."""
    hangs: bool = False
    """The registry has answered no real request for a minute, although it may have answered probes."""
    slow_mirror: bool = False
    """One of the runtime's other mirrors is up, but has not finished resolving a tag."""
    untrusted_mirror: bool = False
    """The agent lacks the CA of another mirror. The probes say nothing about that mirror: they test the registry."""
    custom_tls: bool = True
    """The runtime may have TLS settings for this registry."""
    same_tls: bool = False
    """The agent is known to use the same TLS settings as the runtime."""
    pulled_directly: bool = False
    """A runtime has pulled from the registry while agents got no answer."""
    had_token_server: bool = False
    """The token server has answered this agent before."""

    @property
    def last(self) -> Outcome:
        """How the latest request ended."""
        return self.failures[-1].outcome if self.failures else Outcome.TIMEOUT


def needs_retry(failures: tuple[Failure, ...]) -> bool:
    """Whether a runtime might still succeed after these failures. Timeouts are repeated until the wait is over."""
    if not failures or failures[-1].outcome is Outcome.TIMEOUT:
        return True
    *earlier, last = failures
    if last.outcome is Outcome.REFUSED or len(failures) >= TRIES_MAX:
        return False
    # Rate limits and broken connections are repeated up to `TRIES_MAX`, because containerd repeats them too. Any other
    # failure is repeated only if it differs from the one before.
    return last.outcome in {Outcome.RATE_LIMIT, Outcome.BROKEN} or earlier[-1:] != [last]


def decide(seen: Evidence) -> Verdict:
    """Return the verdict of the first row that applies, or `OUTAGE` if none does.

    A probe without a result counts as timed out.
    """
    last, agent, runtime = seen.last, seen.agent or Outcome.TIMEOUT, seen.runtime or Result.FAILED
    # `answered` is about the agent's probe, and `listening` about the runtime's.
    answered, listening = agent is Outcome.ANSWERED, runtime is Result.LISTENING
    is_trying = not seen.is_overdue and needs_retry(seen.failures)
    has_failed = seen.token or bool(seen.failures) or seen.agent not in {None, Outcome.ANSWERED}
    rows = (
        # A refusal comes from a working server. It gets the last known image only if the operator has chosen that.
        (last is Outcome.REFUSED, Verdict.OUTAGE if seen.kept else Verdict.FALL_BACK),
        # The request is still being repeated. Stop early if the agent fails where the runtime succeeds.
        (is_trying, Verdict.FALL_BACK if has_failed and runtime is Result.ANSWERED else Verdict.RETRY),
        # The runtime may still get the tag from another mirror.
        (seen.slow_mirror, Verdict.FALL_BACK),
        # After a rate limit, probes are not used. They would use up more of the limit, and it is chance whether the
        # agent or the runtime gets the next free request.
        (last is Outcome.RATE_LIMIT, Verdict.OUTAGE),
        # The runtime may get the tag from a mirror that the agent cannot check.
        (seen.untrusted_mirror, Verdict.FALL_BACK if answered else Verdict.CUT_OFF),
        # The registry answered the agent's probe. It is an outage only if real requests still fail at the registry, or
        # hang. Otherwise the registry may be merely slow.
        (answered and not seen.token and last in {Outcome.SERVER_ERROR, Outcome.BROKEN}, Verdict.OUTAGE),
        (answered and not seen.token and last is Outcome.TIMEOUT and seen.hangs, Verdict.OUTAGE),
        (answered, Verdict.FALL_BACK),
        # From here on, the agent's probe has failed. If the runtime's probe was answered, the agent is cut off. The
        # exception is a failure at the token server: the agent then reaches the registry, and the runtime fetches its
        # own tokens.
        (runtime is Result.ANSWERED, Verdict.FALL_BACK if seen.token else Verdict.CUT_OFF),
        # The pulling client may have TLS options that the runtime's probe lacks: --plain-http, --skip-verify or a CA.
        (last is Outcome.UNTRUSTED and seen.pulled_directly, Verdict.FALL_BACK),
        # The runtime fails too. A TLS error counts as a failure if the runtime has no TLS settings that could avoid it.
        (runtime is Result.FAILED or (listening and not seen.custom_tls), Verdict.OUTAGE),
        # The runtime reached a server, but a TLS error hid its result. It is an outage if that server fails the agent
        # in a way that would fail the runtime too.
        (listening and agent in {Outcome.SERVER_ERROR, Outcome.BROKEN}, Verdict.OUTAGE),
        (listening and agent is Outcome.UNTRUSTED and seen.same_tls and not seen.pulled_directly, Verdict.OUTAGE),
        (listening and not seen.token, Verdict.FALL_BACK),
        # The runtime's probe has not settled the question. Fall back if there is a sign that the runtime has what the
        # agent lacks: a CA, a route to the registry, or a route to the token server.
        (agent is Outcome.UNTRUSTED or seen.pulled_directly, Verdict.FALL_BACK),
        (seen.token and agent is not Outcome.SERVER_ERROR and not seen.had_token_server, Verdict.FALL_BACK),
    )
    return next((verdict for applies, verdict in rows if applies), Verdict.OUTAGE)


def is_settled(seen: Evidence) -> bool:
    """Whether the pull need not wait any longer.

    While the verdict is `RETRY`, it must wait. Otherwise, every possible result of the pending probes is tried. The
    pull is settled if all of them give `OUTAGE`, or if none does.
    """
    if decide(seen) is Verdict.RETRY:
        return False
    verdicts = {
        decide(replace(seen, agent=agent, runtime=runtime))
        for agent in ([seen.agent] if seen.agent else list(Outcome))
        for runtime in ([seen.runtime] if seen.runtime else list(Result))
    }
    return verdicts == {Verdict.OUTAGE} or Verdict.OUTAGE not in verdicts
