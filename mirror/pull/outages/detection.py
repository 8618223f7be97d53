"""Finds out whether a registry has an outage, when a pull's request fails or gets no answer.

During an outage, a pull may get the tag's last known image. But one failed request does not show that a registry is
down: the failure may be brief, or affect only the agent. So `Outages.ask` collects more *evidence*:

1. It repeats the request for as long as a runtime might still succeed (`needs_retry`). The pull is *trying* meanwhile.
2. When the pull stops trying, or after `CHECK_AFTER_S`, it starts a *check*. The agent and the runtime each send the
   registry a *probe*, an anonymous request for a tag that does not exist.
3. `mirror.pull.outages.verdict` turns the evidence into a *verdict*, such as "outage". The pull ends as soon as no
   running probe could change the verdict.

A pull also ends when it is *overdue*: it has used up its *wait*, the time limit that `mirror.upstream.health` sets for
the server. That module also records the outage for the operator.

A pull's *symptom* is how and at which server its requests fail. Pulls with the same symptom can share a check
(`mirror.pull.outages.checks`).

A pull can end before its probes do. A background task, the check's *follow-up*, therefore waits for both probes. If
only the runtime reaches the registry, the follow-up records that the agent is *cut off*.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Final, TypeVar

from mirror.core.content.http_response import reason
from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError
from mirror.core.registry_state import State
from mirror.pull.outages.checks import Check
from mirror.pull.outages.probes import Probe, Probes
from mirror.pull.outages.verdict import Evidence, Failure, Outcome, Result, Verdict, decide, is_settled, needs_retry
from mirror.pull.outages.waiting import STEP_S, loop_time, wait_step
from mirror.upstream.client import RedirectError, speaks_plain_http
from mirror.upstream.connecting import ConnectError, ProxyRefusedError
from mirror.upstream.endpoints import RuntimeTls
from mirror.upstream.error_responses import CutOffError, OutageError, TokenServerError, causes, is_caused_by, lacks_ca
from mirror.upstream.health import LATELY_S, REGISTRIES_MAX, WAIT_S, Contact, RegistryHealth, Server

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from typing import Any

    from mirror.core.oci import Repository
    from mirror.upstream.source import Upstream

T = TypeVar("T")
Send = Callable[[], asyncio.Task[T]]

PAUSES_S: Final = (0.05, 0.1, 0.2, 0.4, 0.8)
"""The pauses between the repetitions of a pull's request. The last value applies to all further ones.

No pause is shorter than those of containerd, which last 50 ms at most.
"""
CHECK_AFTER_S: Final = {Server.REGISTRY: 5.0, Server.TOKENS: 0.7}
"""How long a pull waits for an answer from each kind of server before it starts a check.

The time shrinks in proportion if the pull's whole wait is shorter than `WAIT_S`. A lower value probes registries that
are merely slow more often. A higher one delays the first pull of an agent that is cut off.
"""
CHECK_S: Final = 5.0
"""The time that a check is expected to need at most. The probes have longer timeouts of their own.

A pull waits this long for a busy runtime to start its probe. A caller that does not repeat its request
(`Outages.is_outage`) waits at most this long for the result.
"""
RECHECK_S: Final = 30.0
"""The interval at which the agent probes a failing registry, to notice its recovery even if no client pulls a tag."""
TASKS_MAX: Final = 256
"""The number of background tasks at which no new check starts. Clients could otherwise name endless registries."""


class UnansweredError(UnavailableError):
    """A pull got no answer. Its `evidence` decides whether that is an outage."""

    def __init__(self, failure: UnavailableError, evidence: Evidence) -> None:
        super().__init__(str(failure), failure.retry_s)
        self.failure, self.evidence = failure, evidence


def as_unanswered(refusal: str, *, kept: bool) -> UnansweredError:
    """Present a refusal as evidence. It counts as an outage only if the operator's rule says "keep" (`kept`)."""
    return UnansweredError(UnavailableError(refusal), Evidence((Failure(Outcome.REFUSED),), kept=kept))


@dataclass(slots=True)
class Pull:
    """The progress of one pull's wait for a server.

    The caller of `Outages.ask` sets the first four fields. `authenticated` is whether the request has credentials.
    `kept` is whether the operator's rule makes a refusal count as an outage (`refused = "keep"`).

    `failures` has all failed requests, oldest first, and `error` is the latest one's error. `check` is the check that
    the pull has started or joined. `is_overdue` is set when `waited_s` has used up the pull's wait.
    """

    repository: Repository
    server: Server = Server.REGISTRY
    authenticated: bool = False
    kept: bool = False
    failures: tuple[Failure, ...] = ()
    error: UnavailableError | None = None
    check: Check | None = None
    waited_s: float = 0.0
    is_overdue: bool = False

    def fail(self, error: UnavailableError) -> None:
        """Record a failed request."""
        self.error, self.failures = error, (*self.failures, classify(error))

    @property
    def is_trying(self) -> bool:
        """Whether the request is still being repeated."""
        return not self.is_overdue and needs_retry(self.failures)

    @property
    def symptom(self) -> tuple[Outcome, bool]:
        """How the pull fails, and whether it does so at the token server. While it is trying, that is a timeout."""
        last = self.failures[-1] if self.failures and not self.is_trying else Failure(Outcome.TIMEOUT)
        return last.outcome, last.token or self.server is Server.TOKENS

    @property
    def probes(self) -> list[asyncio.Task[Any]]:
        """The probes that are still running."""
        return [task for task in (self.check.agent, self.check.runtime) if not task.done()] if self.check else []


class Outages:
    """Repeats requests and runs checks (`mirror.pull.outages.checks`). The owner must call `aclose`.

    Without `registries` there are no probes.

    `pulled_directly(registry, failing_s)` returns whether a runtime has pulled from the registry while no agent could
    reach it. `failing_s` is how long this agent's requests have been failing, or None if it never reached the registry.
    """

    def __init__(
        self,
        registries: Upstream | None = None,
        probes: Probes | None = None,
        pulled_directly: Callable[[str, float | None], bool] = lambda *_: False,
    ) -> None:
        self._registries = registries
        self.condition = registries.condition if registries else RegistryHealth(loop_time)
        self.probes = probes or Probes(None)
        self._pulled_directly = pulled_directly
        # The latest check of each server, for the most recently used registries.
        self._checks_of: Callable[[str], dict[Server, Check]] = lru_cache(REGISTRIES_MAX)(lambda _registry: {})
        self._tasks: dict[object, asyncio.Task[Any]] = {}

    async def aclose(self) -> None:
        """Cancel all checks."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def ask(self, pull: Pull, first: asyncio.Task[T], repeat: Send[T]) -> T:
        """Return the result of the request `first`, or of a repetition that `repeat` starts.

        Raises `UnansweredError` if no request got an answer. Any other error of a request, such as a refusal, is
        propagated.
        """
        registry, server = pull.repository.registry, pull.server
        request: asyncio.Task[T] | None = first
        # `request` is None between a failure and its repetition, which is due when `waited_s` reaches `repeat_at_s`.
        repeat_at_s, last_progress = 0.0, None
        while True:
            if request and request.done():
                if not isinstance(error := request.exception(), UnavailableError):
                    return request.result()
                pull.fail(error)
                request, repeat_at_s = None, pull.waited_s + PAUSES_S[min(len(pull.failures), len(PAUSES_S)) - 1]
            is_trying, wait_s = pull.is_trying, self.condition.wait_s(registry, server)
            if not is_trying or pull.waited_s >= CHECK_AFTER_S[server] * wait_s / WAIT_S:
                self._start_check(pull)
            # The wait is over. But a busy runtime that has not begun its probe gets until `CHECK_S` to do so.
            if pull.waited_s >= wait_s and (pull.waited_s >= CHECK_S or not _awaits_runtime(pull.check)):
                raise self._time_out(pull, request, repeat)
            # End early in two cases:
            # - The pull has stopped trying and has no check, so there is nothing to wait for.
            # - The running probes cannot change the verdict (`is_settled`). That test is expensive, so it runs again
            #   only when `progress` has changed.
            progress = len(pull.failures), pull.check is None, len(pull.probes)
            if not (is_trying or pull.check) or (progress != last_progress and is_settled(self._evidence(pull))):
                raise self._conclude(pull)
            last_progress = progress
            if is_trying and not request and pull.waited_s >= repeat_at_s:
                request = repeat()
            step_s = PAUSES_S[0] if is_trying and not request else STEP_S
            pull.waited_s += await wait_step([*pull.probes, *filter(None, [request])], wait_s, step_s)

    async def is_outage(self, repository: Repository, failure: UnavailableError) -> bool:
        """Whether a request that ended in `failure` would fail too if the runtime sent it to the registry itself.

        This is for requests that the agent does not repeat, such as listings and authorizations.
        """
        pull = Pull(repository, is_overdue=True)
        pull.fail(failure)
        self._start_check(pull)
        wait_s = min(CHECK_S, self.condition.wait_s(repository.registry))
        while pull.waited_s < wait_s and pull.probes and not is_settled(self._evidence(pull)):
            pull.waited_s += await wait_step(pull.probes, wait_s)
        return decide(self._conclude(pull).evidence) is Verdict.OUTAGE

    def diagnose(self, key: object, work: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        """Run `work` in the background, for its effect on a registry's state.

        Nothing happens if work with this key is running, or if `TASKS_MAX` is reached.
        """
        if key not in self._tasks and len(self._tasks) < TASKS_MAX:
            self._start(work(), key).add_done_callback(lambda task: task.cancelled() or task.exception())

    def resolved(self, registry: str) -> None:
        """Record that the registry works again, so that its next failure needs a new check."""
        self._checks_of(registry).clear()
        self.condition.resolved(registry)

    def _start(self, work: Coroutine[Any, Any, T], key: object = None) -> asyncio.Task[T]:
        task = self._tasks[key or work] = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._tasks.pop(key or work))
        return task

    def _start_check(self, pull: Pull) -> None:
        """Assign a check to the pull, if probes are possible and could change its verdict.

        The registry's latest check is reused if it still applies. Otherwise a new one starts.
        """
        repository, registry, (outcome, _) = pull.repository, pull.repository.registry, pull.symptom
        if pull.check or not self._registries or outcome in {Outcome.RATE_LIMIT, Outcome.REFUSED}:
            return
        latest, now = self._checks_of(registry).get(pull.server), loop_time()
        if (
            latest
            and outcome is Outcome.TIMEOUT
            and self.condition.quiet_s(registry, pull.server) < now - latest.begun_at
        ):
            latest = None  # the server has answered since that check began
        if latest and latest.applies(pull.symptom, now):
            pull.check = latest
            return
        probe = Probe(repository, mirror_status=self.condition.mirrors(registry).status)
        if (url := self._registries.probe_url(repository, probe.tag)) and len(self._tasks) < TASKS_MAX:
            agent, runtime = self._registries.probe(repository, probe.tag), self.probes.ask(probe, url)
            # How long the symptom has lasted decides how long the new check may be reused.
            since = latest.since if latest and latest.symptom == pull.symptom else now
            pull.check = Check(probe, now, self._start(agent), self._start(runtime), since)
            self._checks_of(registry)[pull.server] = pull.check

    def _evidence(self, pull: Pull) -> Evidence:
        registry, check, health = pull.repository.registry, pull.check, self.condition
        mirrors = health.mirrors(registry)
        tls = self._registries.runtime_tls(registry) if self._registries else RuntimeTls()
        agent = classify(check.agent.result()) if check and check.agent.done() else None
        runtime = check.runtime.result() if check and check.runtime.done() else None
        # The runtime tries the registry's other mirrors too. If one of them refuses requests, the status that the
        # runtime reported may be that refusal, which says nothing about the registry.
        if check and runtime is Result.ANSWERED and check.probe.prefers_status and mirrors.status:
            runtime = Result.UNKNOWN
        is_unclear = runtime in {Result.UNKNOWN, Result.LISTENING} or pull.symptom[0] is Outcome.UNTRUSTED
        if check and is_unclear and check.pulled_directly is None:
            # This searches the registry's tags, which is slow, so it is done only if it can change the verdict.
            check.pulled_directly = self._pulled_directly(registry, health.failing_s(registry))
        return Evidence(
            pull.failures,
            pull.is_overdue,
            agent.outcome if agent else None,
            runtime,
            token=pull.symptom[1] or bool(agent and agent.token),
            kept=pull.kept,
            hangs=health.hangs(registry),
            slow_mirror=mirrors.slow_requests > 0,
            untrusted_mirror=bool(mirrors.untrusted),
            custom_tls=tls.is_custom,
            same_tls=tls.is_shared,
            pulled_directly=bool(check and check.pulled_directly),
            had_token_server=health.failing_s(registry, Server.TOKENS) is not None,
        )

    def _time_out(self, pull: Pull, request: asyncio.Task[T] | None, repeat: Send[T]) -> UnansweredError:
        """End a pull whose wait is over, and record what that says about the server.

        - If the verdict is an outage, the server is recorded as silent or hanging, so later pulls get a shorter wait.
        - If the registry answered the agent's probe, or one of its mirrors is slow, the request continues in the
          background (`_await_answer`). The registry is recorded as slow unless a mirror explains the delay.
        - Otherwise only `_conclude` runs, as it does in the other cases too.
        """
        registry, pull.is_overdue = pull.repository.registry, True
        if request:
            server = f"the token server of {registry}" if pull.server is Server.TOKENS else registry
            error = OutageError(f"{server} did not answer within {pull.waited_s:.0f} s")
            error.__cause__ = TimeoutError()
            pull.fail(error)
        evidence = self._evidence(pull)
        is_reached = pull.server is Server.REGISTRY and evidence.agent is Outcome.ANSWERED
        if decide(evidence) is Verdict.OUTAGE:
            # A *silent* server sends nothing, so any answer shows that it has recovered. A *hanging* server still
            # answers trivial requests, so it recovers only with a real answer. Two things suggest a trivial answer: the
            # server answered the probe, or the pull has credentials, which the server may have asked for.
            contact = Contact.HANGING if is_reached or pull.authenticated else Contact.SILENT
            self.condition.timed_out(registry, pull.server, contact, pull.waited_s)
        elif is_reached or evidence.slow_mirror:
            if not evidence.slow_mirror:
                self.condition.timed_out(registry, pull.server, Contact.SLOW, pull.waited_s)
            self.diagnose(("slow", registry), lambda: self._await_answer(pull, request or repeat(), repeat))
        return self._conclude(pull)

    def _conclude(self, pull: Pull) -> UnansweredError:
        """Record the verdict in the registry's state, start the check's follow-up, and return the pull's error."""
        evidence = self._evidence(pull)
        registry, check, is_outage = pull.repository.registry, pull.check, decide(evidence) is Verdict.OUTAGE
        error = pull.error or OutageError(f"{registry} answers the runtime, but has not answered the agent")
        if is_outage and evidence.last is not Outcome.REFUSED:
            state = State.RATE_LIMITED if evidence.last is Outcome.RATE_LIMIT else State.DOWN
            self.condition.report(registry, state, str(error))
        if check:
            check.symptom = pull.symptom if is_outage or evidence.token else None  # lets later pulls reuse the check
            if not check.is_followed_up:
                check.is_followed_up = True
                self._start(self._follow_up(pull, check))
        return UnansweredError(error, evidence)

    async def _follow_up(self, pull: Pull, check: Check) -> None:
        """Once both probes have ended, record whether the agent is cut off, and watch for the end of the failure."""
        assert self._registries is not None
        repository, registry = pull.repository, pull.repository.registry
        await check.runtime
        agent_was_first = check.agent.done()
        failure = await check.agent
        if decide(replace(self._evidence(pull), is_overdue=True)) is Verdict.CUT_OFF:
            if agent_was_first:  # probe again: the registry may have come back between the two probes
                failure = await self._registries.probe(repository, check.probe.tag)
            if failure:
                why = self.condition.mirrors(registry).untrusted or reason(failure.__cause__ or failure)
                self.condition.report(registry, State.CUT_OFF, why)
        # Rechecks run for a long time, so they leave half of the tasks for checks.
        if failure and len(self._tasks) < TASKS_MAX // 2:
            self.diagnose(("recheck", registry), lambda: self._recheck(repository))

    async def _recheck(self, repository: Repository) -> None:
        """Probe the registry until it answers, or is no longer reported as down or cut off.

        An outage that no pull confirms expires, so the probing also ends for a mistyped registry name.
        """
        assert self._registries is not None
        while True:
            await asyncio.sleep(RECHECK_S)
            status = self.condition.status(repository.registry)
            if status is None or status.state not in {State.DOWN, State.CUT_OFF}:
                return
            if await self._registries.probe(repository, Probe(repository).tag) is None:
                self.resolved(repository.registry)
                return

    async def _await_answer(self, pull: Pull, request: asyncio.Task[T], repeat: Send[T]) -> None:
        """Repeat a request in the background while it times out, for at most `LATELY_S`.

        The pull has been left to the runtime by now. So only this request can show whether the registry is slow or
        hangs.
        """
        async with asyncio.timeout(LATELY_S):
            await asyncio.wait([request])
            while isinstance(error := request.exception(), UnavailableError) and is_caused_by(error, TimeoutError):
                await asyncio.sleep(CHECK_S)
                await asyncio.wait([request := repeat()])
        # A challenge normally does not show that a slow server has recovered. But it is all that a request without
        # credentials can get, so it counts here. With credentials, it may only mean that the token expired meanwhile.
        if isinstance(error, RefusedError) and not pull.authenticated:
            for server in (Server.REGISTRY, Server.MIRRORS):
                self.condition.answered(pull.repository.registry, server)


def _awaits_runtime(check: Check | None) -> bool:
    return check is not None and not (check.probe.has_begun or check.runtime.done())


def classify(error: UnavailableError | None) -> Failure:
    """How and where a request failed. The first kind that applies is used, and no error means `ANSWERED`."""
    if error is None:
        return Failure(Outcome.ANSWERED)
    kinds = (
        (is_caused_by(error, OverQuotaError), Outcome.RATE_LIMIT),
        (is_caused_by(error, RefusedError), Outcome.REFUSED),
        (is_caused_by(error, CutOffError), Outcome.UNREACHABLE),
        (error.retry_s > 0, Outcome.SERVER_ERROR),  # `mirror.upstream.error_responses` sets it for every such status
        (is_caused_by(error, TimeoutError), Outcome.TIMEOUT),
        (lacks_ca(error) or any(map(speaks_plain_http, causes(error))), Outcome.UNTRUSTED),
        (is_caused_by(error, RedirectError), Outcome.BROKEN),
        (is_caused_by(error, ConnectError, ProxyRefusedError, PermissionError, ValueError), Outcome.UNREACHABLE),
    )
    outcome = next((kind for applies, kind in kinds if applies), Outcome.BROKEN)
    return Failure(outcome, isinstance(error, TokenServerError), str(error))
