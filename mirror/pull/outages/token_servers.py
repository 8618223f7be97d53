"""Finds the outage behind a 401 or 403: a token server that is down, or a registry that refuses everyone.

A runtime that gets a challenge goes to the token server by itself, and does not come back if that fails. So the agent
has to know first, and tests the server with a request for an anonymous token. Token servers have rate limits, so it
tests only after a challenge that no credentials followed, and otherwise a few times a minute.

A status below 500 shows that the token server works, because many refuse or limit anonymous clients. A refusal is an
outage only if the operator sets `refused = "keep"`. Nothing here applies to a protected registry.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError
from mirror.core.registry_state import State
from mirror.pull.outages.detection import CHECK_S, UnansweredError
from mirror.pull.outages.verdict import Evidence, Failure, Outcome, Verdict, decide
from mirror.pull.outages.waiting import SharedRequests
from mirror.pull.policy import TAG_MOMENT_S, Refused
from mirror.upstream.challenge import Challenge
from mirror.upstream.error_responses import LoginMissingError, is_caused_by
from mirror.upstream.health import LATELY_S, REGISTRIES_MAX, Server

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.content.source import Request
    from mirror.core.oci import Repository
    from mirror.pull.outages.detection import Outages
    from mirror.pull.policy import Policy
    from mirror.upstream.source import Upstream

log = logging.getLogger("mirror.outages")

FRESH_S: Final = 60.0
RETRY_S_MAX: Final = 360.0
"""A little more than the kubelet's longest backoff."""
TEST_INTERVAL_S: Final = 15.0
TESTS_BURST: Final = 4
"""A token server that seems to work is tested once per interval, and up to this often after a quiet time. More tests
cost more of its rate limit. With fewer, the first pull of its outage fails more often, as without the mirror."""


@dataclass(slots=True)
class _Logins:
    """The times of a registry's oldest open challenge, last login, last failed test, next test and last advice."""

    challenged_at: float = inf
    worked_at: float = -inf
    failed_at: float = inf
    test_at: float = -inf
    advised_at: float = -inf

    @property
    def is_suspect(self) -> bool:
        return _now() - self.challenged_at > TAG_MOMENT_S

    def withholds_basic(self, *, is_fresh: bool) -> bool:
        """Whether a Basic challenge counts as a refusal, although the client might answer it with a password.

        The agent cannot test such a registry. So only the retry of a pull that brought no password counts, once. A node
        that has never seen a password does not spend a failed pull on finding out, if the tag is fresh.
        """
        is_retry = self.is_suspect and _now() - self.challenged_at < RETRY_S_MAX
        if self.is_suspect:
            self.challenged_at = inf
        return is_retry or (is_fresh and self.worked_at == -inf)

    def worked(self) -> None:
        self.challenged_at, self.worked_at = inf, _now()


def rule_text(registry: str) -> str:
    """The rule that serves refused tags, as the operator writes it."""
    return f'refused = "keep" in [registries."{registry}"]'


class TokenServers:
    """The token servers of all registries."""

    def __init__(self, registries: Upstream, outages: Outages, policy: Callable[[], Policy]) -> None:
        self._registries = registries
        self._outages = outages
        self._policy = policy
        self._logins: dict[str, _Logins] = {}
        self._tests: SharedRequests[None] = SharedRequests()

    def authenticated(self, registry: str) -> None:
        """Record that a client came with credentials."""
        self._of(registry).worked()

    async def examine(
        self, request: Request, refusal: RefusedError, *, is_known: bool, is_fresh: bool, is_anonymous: bool
    ) -> UnansweredError | None:
        """The evidence of an outage behind a refusal, if there is any. Only a pull of a known tag waits for a test.

        `is_fresh` means that the registry resolved the tag for some node within `FRESH_S`.
        """
        repository, registry = request.repository, request.repository.registry
        if refusal.status not in {401, 403} or self._policy().is_protected(registry):
            return None
        logins, kept = self._of(registry), self._keeps(registry, refusal)
        refused = UnansweredError(UnavailableError(str(refusal)), Evidence((Failure(Outcome.REFUSED),), kept=kept))
        found = None
        if not is_anonymous or not refusal.has_challenge:
            found = refused
        elif (challenge := Challenge.find(refusal.headers)) is None:
            if kept and is_known and logins.withholds_basic(is_fresh=is_fresh):
                return self._apply_rule(request, refused)
        elif (is_known or logins.is_suspect) and self._is_due(registry, challenge, kept=kept):
            if is_known and (logins.is_suspect or not self._fails_agent(registry)):
                found = await self._test(repository, challenge, kept=kept)
            else:
                self._outages.diagnose(("token", registry), lambda: self._test(repository, challenge, kept=False))
        if is_anonymous:
            logins.challenged_at = min(logins.challenged_at, _now())
        if is_known and found and found.evidence.last is Outcome.REFUSED:
            return self._apply_rule(request, found)
        return found

    async def greet(self, registry: str, authorization: str | None) -> None:
        """Answer `/v2/` for podman and Docker's classic store, which get their token before they name an image.

        While the token server fails, they get no challenge. Their request for the tag then leads to the verdict.
        """
        try:
            await self._registries.greet(registry, authorization)
        except RefusedError as refusal:
            challenge, kept = Challenge.find(refusal.headers), self._keeps(registry, refusal)
            if challenge is None or authorization is not None or self._policy().is_protected(registry):
                raise
            logins = self._of(registry)
            if self._is_due(registry, challenge, kept=kept):
                test = self._send(registry, challenge, kept=kept)
                wait_s = self._outages.condition.wait_s(registry, Server.TOKENS)
                await asyncio.wait([test], timeout=min(CHECK_S, wait_s))
                error = test.exception() if test.done() else TimeoutError()
                if error and (kept or not is_caused_by(error, RefusedError)):
                    logins.challenged_at = -inf
                    return
            logins.challenged_at = min(logins.challenged_at, _now())
            raise

    def _is_due(self, registry: str, challenge: Challenge, *, kept: bool) -> bool:
        """Whether a pull waits for a test. A test without a suspicion uses up its turn."""
        logins, now = self._of(registry), _now()
        if logins.is_suspect or self._tests.find(_key(registry, challenge, kept=kept)):
            return True
        if now - logins.worked_at < TAG_MOMENT_S or logins.test_at - now > (TESTS_BURST - 1) * TEST_INTERVAL_S:
            return False
        logins.test_at = max(logins.test_at, now) + TEST_INTERVAL_S
        return True

    async def _test(self, repository: Repository, challenge: Challenge, *, kept: bool) -> UnansweredError | None:
        logins, begun_at = self._of(repository.registry), _now()
        send = partial(self._send, repository.registry, challenge, kept=kept)
        try:
            await self._outages.ask(repository, send(), send, server=Server.TOKENS, kept=kept)
        except UnansweredError as error:
            logins.failed_at = begun_at
            logins.challenged_at = -inf if decide(error.evidence) is Verdict.OUTAGE else inf
            return error
        return None

    def _fails_agent(self, registry: str) -> bool:
        """Whether the token server has not answered since a test failed. No pull waits for it again without need."""
        return self._outages.condition.quiet_s(registry, Server.TOKENS) >= _now() - self._of(registry).failed_at > 0

    def _send(self, registry: str, challenge: Challenge, *, kept: bool) -> asyncio.Task[None]:
        async def request() -> None:
            try:
                await self._registries.try_token(registry, challenge)
            except UnavailableError as error:
                if kept or not is_caused_by(error, OverQuotaError):
                    raise
                raise UnavailableError(str(error)) from RefusedError(429)
            self._of(registry).worked()

        return self._tests.send(_key(registry, challenge, kept=kept), request)

    def _keeps(self, registry: str, refusal: RefusedError) -> bool:
        return self._policy().of(registry).refused is Refused.KEEP and not isinstance(refusal, LoginMissingError)

    def _apply_rule(self, request: Request, refusal: UnansweredError) -> UnansweredError:
        """Report the outage that the rule makes of a refusal. Without the rule, name it now and then."""
        registry = request.repository.registry
        if refusal.evidence.kept:
            reason = f"{refusal}, which counts as an outage because of {rule_text(registry)}"
            self._outages.condition.report(registry, State.DOWN, reason)
            return UnansweredError(UnavailableError(reason), refusal.evidence)
        if _now() - self._of(registry).advised_at > LATELY_S:  # refusals are routine for private images
            self._of(registry).advised_at = _now()
            advice = "%s:%s: %s. If the registry refuses everyone by mistake, set %s to serve the last known images"
            log.info(advice, request.repository, request.reference, refusal, rule_text(registry))
        return refusal

    def _of(self, registry: str) -> _Logins:
        if registry not in self._logins and len(self._logins) >= REGISTRIES_MAX:
            del self._logins[next(iter(self._logins))]
        return self._logins.setdefault(registry, _Logins())


def _key(registry: str, challenge: Challenge, *, kept: bool) -> tuple[str, object]:
    """Pulls of different repositories share a test, unless a refusal matters: that applies to one repository."""
    return registry, challenge if kept else challenge.realm


def _now() -> float:
    return asyncio.get_running_loop().time()
