"""Decides whether a failed request is an outage: whether a direct pull by the runtime would fail too.

The runtime may have a proxy, a CA, a name server or a firewall rule that the agent lacks. If the agent then served the
last known image, the tag would never move again. So after a request fails, the agent and the runtime both send a
*probe*: an anonymous request for a tag that does not exist. `decide` is the table from all observations to the verdict.

This module is pure. `mirror.pull.outages.detection` collects the observations.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto


class Outcome(Enum):
    """How a request of the agent ended."""

    ANSWERED = auto()
    """The registry served it, refused it or lacks the tag, as a working registry does."""
    NOT_SENT = auto()
    """The agent is known to be cut off."""
    UNREACHABLE = auto()
    """No connection was established."""
    UNTRUSTED = auto()
    """The agent rejected the certificate, or cannot read its CA file."""
    BROKEN = auto()
    """The server accepted the connection, and then closed it or sent something invalid."""
    SERVER_ERROR = auto()
    TIMEOUT = auto()
    OVERDUE = auto()
    """It is still running, and the pull waits no longer."""
    RATE_LIMIT = auto()


class Result(Enum):
    """How the runtime's probe ended."""

    ANSWERED = auto()
    LISTENING = auto()
    """TLS failed on the agent's redirect, for which the runtime does not use the registry's TLS settings. That error
    hides how the runtime's own attempt ended: with a failure, or with the refusal of a private repository."""
    FAILED = auto()
    """The runtime got no answer, or a server error."""
    UNKNOWN = auto()
    """The runtime cannot be asked, or the answer of another mirror hides the registry's."""


class Verdict(Enum):
    """What the agent does with a pull."""

    OUTAGE = auto()
    """It serves the last known image."""
    RETRY = auto()
    """It sends the request once more."""
    FALL_BACK = auto()
    """It leaves this request to the runtime."""
    CUT_OFF = auto()
    """It leaves all requests for this registry to the runtime, until the registry answers its probe."""


@dataclass(frozen=True, slots=True)
class Observations:
    """The outcomes of a client's `request` and of both probes. A probe that is still running is None."""

    request: Outcome
    agent: Outcome | None = None
    runtime: Result | None = None
    token: bool = False
    """The request or the agent's probe failed at the token server, and not at the registry."""
    repeated: bool = False
    """The request has failed twice."""
    untrusted_mirror: bool = False
    """The agent lacks the CA of another mirror. Probes show only the registry behind that mirror."""
    custom_tls: bool = True
    """The runtime may have TLS settings for this registry."""
    same_tls: bool = False
    """The agent is known to use the same ones."""
    pulled_directly: bool = False
    """A runtime has pulled from the registry while agents got no answer."""
    had_token_server: bool = False
    """The token server has answered this agent before."""


def decide(seen: Observations) -> Verdict:
    """The verdict of the first row that applies. A probe that is still running counts as timed out."""
    agent, runtime = seen.agent or Outcome.TIMEOUT, seen.runtime or Result.FAILED
    answered, listening = agent is Outcome.ANSWERED, runtime is Result.LISTENING
    rows = (
        # Probes would use up more of the limit, and which side gets the next free request is chance.
        (seen.request is Outcome.RATE_LIMIT, Verdict.OUTAGE),
        (seen.untrusted_mirror, Verdict.FALL_BACK if answered else Verdict.CUT_OFF),
        # The agent reaches the registry. Either the failure has passed, or it affects only real pulls.
        (answered and (seen.token or seen.request is Outcome.NOT_SENT), Verdict.FALL_BACK),
        (answered and (seen.repeated or seen.request in {Outcome.SERVER_ERROR, Outcome.OVERDUE}), Verdict.OUTAGE),
        (answered, Verdict.RETRY),
        # The runtime's result is clear. It gets its own tokens, so the agent needs no token server.
        (runtime is Result.ANSWERED, Verdict.FALL_BACK if seen.token else Verdict.CUT_OFF),
        (runtime is Result.FAILED or (listening and not seen.custom_tls), Verdict.OUTAGE),
        # The runtime reaches a server. Did the agent get as far?
        (listening and agent in {Outcome.SERVER_ERROR, Outcome.BROKEN}, Verdict.OUTAGE),
        (listening and agent is Outcome.UNTRUSTED and seen.same_tls and not seen.pulled_directly, Verdict.OUTAGE),
        (listening and not seen.token, Verdict.FALL_BACK),
        # Nothing is known about the runtime. Is there a sign that it has what the agent lacks?
        (agent is Outcome.UNTRUSTED or seen.pulled_directly, Verdict.FALL_BACK),
        (seen.token and agent is not Outcome.SERVER_ERROR and not seen.had_token_server, Verdict.FALL_BACK),
    )
    return next((verdict for applies, verdict in rows if applies), Verdict.OUTAGE)


def is_settled(seen: Observations) -> bool:
    """Whether the client gets the same answer however the running probes end."""
    verdicts = {
        decide(replace(seen, agent=agent, runtime=runtime))
        for agent in ([seen.agent] if seen.agent else list(Outcome))
        for runtime in ([seen.runtime] if seen.runtime else list(Result))
    }
    return len(verdicts) == 1 or verdicts == {Verdict.FALL_BACK, Verdict.CUT_OFF}
