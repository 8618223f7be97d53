"""Finds the outage behind a 401 or 403: a token server that is down, or a registry that refuses everyone.

A runtime that gets a challenge goes to the token server by itself, and does not come back if that fails. So the agent
has to know first. It requests an anonymous token at the same time as it asks the registry, from the server that the
last challenge named. Only the first challenge of each registry has to wait for that request.

Any status below 500 shows that the token server works, because many refuse or limit anonymous clients. A refusal is
no outage unless the operator sets `refused = "keep"`. Nothing here applies to a protected registry.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from mirror.core.errors import RefusedError
from mirror.core.registry_state import State
from mirror.pull.outages.detection import SlowError
from mirror.pull.outages.verdict import Verdict
from mirror.pull.outages.waiting import SILENT_BUDGET_S, Recent, wait_awake
from mirror.pull.policy import Refused
from mirror.upstream.challenge import Challenge
from mirror.upstream.error_responses import TokenServerError
from mirror.upstream.health import LATELY_S, REGISTRIES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.content.source import Request
    from mirror.core.oci import Repository
    from mirror.pull.outages.detection import Outages
    from mirror.pull.policy import Policy

log = logging.getLogger("mirror.outages")

USUAL_S: Final = 0.7
"""How much later than the challenge a token may arrive before a check begins."""
BUDGET_S: Final = 5.0
"""How long a pull waits for the token server, as it does for the registry (`mirror.pull.tag_resolution.BUDGET_S`)."""


class Registries(Protocol):
    """The agent's own client for the registries (`mirror.upstream.source.Upstream`)."""

    async def try_token(self, registry: str, challenge: Challenge) -> str | None:
        """An anonymous token, if there is one. Raises `TokenServerError`, and `RefusedError` for 401 and 403."""
        ...

    async def greet(self, registry: str, authorization: str | None) -> None:
        """Raise `RefusedError` with the registry's challenge if it requires authentication."""
        ...


class Attempt(NamedTuple):
    """A request for a token from the server at `realm`."""

    realm: str
    task: asyncio.Task[str | None]


def rule_text(registry: str) -> str:
    """The rule that serves refused tags, as the operator writes it."""
    return f'refused = "keep" in [registries."{registry}"]'


class TokenServers:
    """The token servers of all registries."""

    def __init__(self, registries: Registries, outages: Outages, policy: Callable[[], Policy]) -> None:
        self._registries = registries
        self._outages = outages
        self._policy = policy
        self._challenges: dict[str, Challenge] = {}
        self._running: dict[tuple[str, Challenge], Attempt] = {}
        self._silent = Recent()
        self._advised = Recent(LATELY_S)

    def begin(self, request: Request) -> Attempt | None:
        """Request a token, if the registry is likely to answer this request with a challenge."""
        registry = request.repository.registry
        challenge = self._challenges.get(registry)
        if challenge is None or not self._applies(registry, request.authorization):
            return None
        return self._attempt(registry, replace(challenge, scope=f"repository:{request.repository.name}:pull"))

    async def outage(self, request: Request, refusal: RefusedError, early: Attempt | None) -> str:
        """Why the client should get the last known image in place of this refusal; "" if it should not."""
        registry = request.repository.registry
        if refusal.status not in {401, 403} or self._policy().is_protected(registry):
            return ""
        if request.authorization is not None or not refusal.has_challenge:
            return self._apply_rule(request, str(refusal))
        attempt = self._follow(registry, refusal, early)
        return await self._token_outage(request, attempt.task) if attempt else ""

    async def _token_outage(self, request: Request, task: asyncio.Task[str | None]) -> str:
        registry = request.repository.registry
        if self._is_agents_own(registry):  # no pull waits twice for a server that only the agent cannot reach
            self._outages.start(self._judge(request.repository, task))
            return ""
        if failure := await self._judge(request.repository, task):
            return str(failure)
        if task.done() and isinstance(error := task.exception(), RefusedError):
            return self._apply_rule(request, f"the token server answered {error.status} without credentials")
        return ""

    def diagnose(self, request: Request, refusal: RefusedError, early: Attempt | None) -> None:
        """Update the registry's state in the background. No pull waits for the result."""
        registry = request.repository.registry
        if self._applies(registry, request.authorization) and (attempt := self._follow(registry, refusal, early)):
            self._outages.start(self._judge(request.repository, attempt.task))

    async def greet(self, registry: str, authorization: str | None) -> None:
        """Answer `/v2/` for podman and Docker's classic store, which get their token before they name an image.

        While the token server fails, they get no challenge. Their request for the tag then leads to the verdict.
        """
        applies = self._applies(registry, authorization)
        known = self._challenges.get(registry) if applies else None
        early = self._attempt(registry, known) if known else None
        try:
            await self._registries.greet(registry, authorization)
        except RefusedError as refusal:
            attempt = self._follow(registry, refusal, early) if applies else None
            if attempt is None or self._is_agents_own(registry):
                raise
            await wait_awake([attempt.task], self._budget_s(registry))
            is_refused = attempt.task.done() and isinstance(attempt.task.exception(), RefusedError)
            if not (self._failure(registry, attempt.task) or (is_refused and self._keeps(registry))):
                raise

    def _applies(self, registry: str, authorization: str | None) -> bool:
        return authorization is None and not self._policy().is_protected(registry)

    def _keeps(self, registry: str) -> bool:
        return self._policy().of(registry).refused is Refused.KEEP

    def _apply_rule(self, request: Request, refusal: str) -> str:
        registry = request.repository.registry
        if self._keeps(registry):
            reason = f"{refusal}, which counts as an outage because of {rule_text(registry)}"
            self._outages.condition.report(registry, State.DOWN, reason)
            return reason
        if registry not in self._advised:  # it is routine for private images
            self._advised.add(registry)
            advice = "%s:%s: %s. If the registry refuses everyone by mistake, set %s to serve the last known images"
            log.info(advice, request.repository, request.reference, refusal, rule_text(registry))
        return ""

    def _follow(self, registry: str, refusal: RefusedError, early: Attempt | None) -> Attempt | None:
        """The request to the token server that a refusal names."""
        challenge = Challenge.find(refusal.headers) if refusal.status == 401 else None
        if challenge is None or self._outages.is_busy:
            return None
        self._challenges[registry] = challenge
        if len(self._challenges) > REGISTRIES_MAX:
            del self._challenges[next(iter(self._challenges))]
        return early if early and early.realm == challenge.realm else self._attempt(registry, challenge)

    def _attempt(self, registry: str, challenge: Challenge) -> Attempt | None:
        """Pulls that start together share one request. A later pull does not join one that hangs."""
        key = registry, challenge
        if key not in self._running and not self._outages.is_busy:
            task = self._outages.start(self._registries.try_token(registry, challenge))
            attempt = self._running[key] = Attempt(challenge.realm, task)

            def close(_: object = None) -> None:
                if self._running.get(key) is attempt:
                    del self._running[key]

            asyncio.get_running_loop().call_later(SILENT_BUDGET_S, close)
            task.add_done_callback(close)
            task.add_done_callback(lambda _: self._ended(registry, task))
        return self._running.get(key)

    def _ended(self, registry: str, task: asyncio.Task[str | None]) -> None:
        if not task.cancelled() and not isinstance(task.exception(), TokenServerError):
            self._silent.discard(registry)
            if self._is_agents_own(registry):
                del self._outages.checks.findings[registry]

    def _is_agents_own(self, registry: str) -> bool:
        """Whether the token server's latest failure affected only the agent."""
        finding = self._outages.checks.findings.get(registry)
        return finding is not None and finding.symptom.token and finding.verdict is not Verdict.OUTAGE

    async def _judge(self, repository: Repository, task: asyncio.Task[str | None]) -> TokenServerError | None:
        """The token server's failure, if the runtime would get no token either."""
        registry = repository.registry
        budget_s, check = self._budget_s(registry), None
        usual_s = USUAL_S if budget_s > USUAL_S else 0
        await wait_awake([task], usual_s)
        if not task.done():
            check = await self._outages.wait_overdue(repository, task, budget_s - usual_s, token=True)
        failure = self._failure(registry, task)
        if failure is None:
            return None
        if await self._outages.judge(repository, failure, check) is Verdict.OUTAGE:
            return self._failure(registry, task)  # the token may have arrived meanwhile
        self._silent.discard(registry)
        return None

    def _failure(self, registry: str, task: asyncio.Task[str | None]) -> TokenServerError | None:
        """How a request has failed whose time is over."""
        if task.done():
            return error if isinstance(error := task.exception(), TokenServerError) else None
        self._silent.add(registry)
        failure = TokenServerError(f"the token server of {registry} did not answer in time")
        failure.__cause__ = SlowError()
        return failure

    def _budget_s(self, registry: str) -> float:
        return SILENT_BUDGET_S if registry in self._silent else BUDGET_S
