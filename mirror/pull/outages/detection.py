"""Finds out whether a failed request is an outage, and keeps each registry's state up to date.

This module runs the probes and waits for them. `mirror.pull.outages.verdict` judges what they show,
`mirror.pull.outages.checks` knows when new ones are due, and `mirror.upstream.health` holds the state that the operator
sees.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol

from mirror.core.content.http_response import reason
from mirror.core.errors import OverQuotaError, UnavailableError
from mirror.core.registry_state import State
from mirror.pull.outages.checks import Check, Checks, Symptom
from mirror.pull.outages.probes import Probe
from mirror.pull.outages.verdict import Observations, Outcome, Result, Verdict, decide, is_settled
from mirror.pull.outages.waiting import SILENT_BUDGET_S, Recent, wait_awake
from mirror.upstream.connecting import ConnectError, ProxyRefusedError
from mirror.upstream.error_responses import CutOffError, TokenServerError, is_caused_by, lacks_ca
from mirror.upstream.health import LATELY_S

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any, TypeVar

    from mirror.core.oci import Repository, Tag
    from mirror.pull.outages.probes import Probes
    from mirror.upstream.endpoints import RuntimeTls
    from mirror.upstream.health import Condition

    T = TypeVar("T")

CHECK_S_MAX: Final = 5.0
"""How long a pull waits for a check. In a real outage, the runtime usually fails as fast as the agent did."""
GRACE_S: Final = 0.8
"""The same if the agent timed out, as the runtime would in a real outage. The first pull of such an outage takes this
much longer."""
RECHECK_S: Final = 30.0
"""How often the agent probes a failing registry by itself, to notice the end while nobody pulls a tag."""
TASKS_MAX: Final = 256
"""Clients choose the registries, so no new check starts while this many tasks are running."""


class SlowError(UnavailableError):
    """The registry did not answer within the time that a pull of a known tag waits."""


class Registries(Protocol):
    """The agent's own client for the registries (`mirror.upstream.source.Upstream`)."""

    condition: Condition

    def probe_url(self, repository: Repository, tag: Tag) -> str | None:
        """The URL of a tag at the registry itself; None if the runtime's settings forbid asking it."""
        ...

    async def probe(self, repository: Repository, tag: Tag) -> UnavailableError | None:
        """Ask for a tag that does not exist; the failure, or None if the registry answered."""
        ...

    def runtime_tls(self, registry: str) -> RuntimeTls:
        """What the agent knows about the runtime's TLS settings for a registry."""
        ...


class Outages:
    """Runs checks until `aclose`.

    `pulled_directly` gets a registry and for how many seconds this agent has failed to reach it, or None if it never
    did. It returns whether a runtime pulled from the registry while no agent could.
    """

    def __init__(
        self, registries: Registries, probes: Probes, pulled_directly: Callable[[str, float | None], bool]
    ) -> None:
        self._registries = registries
        self.condition = registries.condition
        self.probes = probes
        self._pulled_directly = pulled_directly
        self.checks = Checks()
        self._silent = Recent()  # registries whose check did not end in time
        self._slow = Recent(LATELY_S)  # registries that answered after a check had begun
        self._rechecked: set[str] = set()
        self._tasks: set[asyncio.Task[Any]] = set()

    async def aclose(self) -> None:
        """Cancel all checks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a task that `aclose` cancels."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    @property
    def is_busy(self) -> bool:
        """Whether no more tasks should be started."""
        return len(self._tasks) >= TASKS_MAX

    async def wait_overdue(
        self, repository: Repository, request: asyncio.Task[Any], seconds: float, *, token: bool = False
    ) -> Check | None:
        """Wait for a request that is overdue, and run its check meanwhile, unless the registry is known to be slow.

        The wait for a `token` ends as soon as the runtime has got its own.
        """
        registry = repository.registry
        check = None if registry in self._slow else self._check(repository, Symptom(Outcome.OVERDUE, token))
        await wait_awake([request], seconds, lambda: token and self._result(check) is Result.ANSWERED)
        if not request.done():
            self._slow.discard(registry)
        elif check and not check.is_needed and not isinstance(request.exception(), UnavailableError):
            self._slow.add(registry)
            self.checks.cancel(registry, check)
        return check

    async def judge(
        self,
        repository: Repository,
        failure: UnavailableError,
        check: Check | None = None,
        *,
        repeated: bool = False,
    ) -> Verdict:
        """The verdict for a failed request. `check` is that of `wait_overdue`."""
        registry, symptom = repository.registry, read_symptom(failure)
        seen = self._observe(registry, symptom, repeated=repeated)
        if symptom.outcome is Outcome.RATE_LIMIT:
            self.condition.report(registry, State.RATE_LIMITED, str(failure))
            return decide(seen)
        is_new = check is None or check.is_cancelled
        if check := self._check(repository, symptom) if is_new else check:
            if not check.is_needed:
                check.is_needed = True
                self.start(self._follow_up(check, seen))
            has_waited = symptom.outcome is Outcome.TIMEOUT or (symptom.outcome is Outcome.OVERDUE and not is_new)
            await self._wait(check, seen, patiently=not has_waited)
            verdict = decide(self._with_probes(seen, check))
            self.checks.conclude(registry, symptom, verdict, check)
        else:
            verdict = decide(seen)
        if verdict is Verdict.OUTAGE:
            self.condition.report(registry, State.DOWN, str(failure))
        return verdict

    async def is_outage(self, repository: Repository, failure: UnavailableError) -> bool:
        """Whether a direct pull would fail too, for a caller that does not repeat its request."""
        return await self.judge(repository, failure) is Verdict.OUTAGE

    def diagnose(self, repository: Repository, failure: UnavailableError) -> None:
        """Update the registry's state in the background. No pull waits for the result."""
        # The runtime is not sent to an address that the agent refuses itself (`mirror.upstream.address_guard`).
        if not (self.is_busy or is_caused_by(failure, PermissionError)):
            self.start(self.judge(repository, failure))

    def resolved(self, registry: str) -> None:
        """The registry has resolved a tag in time, so its outage is over."""
        self.checks.end_outage(registry)
        self._silent.discard(registry)
        self.condition.resolved(registry)

    def _check(self, repository: Repository, symptom: Symptom) -> Check | None:
        """The check for a failure, which is a new one if that is due. None if no check is possible."""
        registry = repository.registry
        if check := self.checks.reusable(registry, symptom):
            return check
        probe = Probe(repository, mirror_status=self.condition.mirror_status(registry))
        url = self._registries.probe_url(repository, probe.tag)
        if url is None or self.is_busy:
            return None
        agent = self.start(self._registries.probe(repository, probe.tag))
        check = Check(probe, asyncio.get_running_loop().time(), agent, self.start(self.probes.ask(probe, url)))
        self.checks.add(registry, check)
        return check

    async def _wait(self, check: Check, seen: Observations, *, patiently: bool) -> None:
        """Wait until the probes settle the verdict, or count as timed out."""
        registry, age_s = check.probe.repository.registry, asyncio.get_running_loop().time() - check.begun_at

        def settled() -> bool:
            return is_settled(self._with_probes(seen, check))

        if registry in self._silent:
            patience_s = SILENT_BUDGET_S - age_s
        elif patiently:
            patience_s = CHECK_S_MAX
        else:  # a busy runtime may be slow to start the pull, which says nothing about the registry
            await wait_awake([check.runtime], CHECK_S_MAX - age_s, lambda: check.probe.has_begun or settled())
            patience_s = GRACE_S
        await wait_awake([check.agent, check.runtime], patience_s, settled)
        if not settled() and self._result(check) is not Result.ANSWERED:
            self._silent.add(registry)

    def _observe(self, registry: str, symptom: Symptom, *, repeated: bool) -> Observations:
        tls = self._registries.runtime_tls(registry)
        return Observations(
            symptom.outcome,
            token=symptom.token,
            repeated=repeated,
            untrusted_mirror=bool(self.condition.untrusted_mirror(registry)),
            custom_tls=tls.is_custom,
            same_tls=tls.is_shared,
            had_token_server=self.condition.had_token_server(registry),
        )

    def _with_probes(self, seen: Observations, check: Check) -> Observations:
        """Add what the probes have shown by now."""
        seen = replace(seen, runtime=self._result(check))
        if seen.runtime in {Result.UNKNOWN, Result.LISTENING}:
            if check.pulled_directly is None:  # this searches all tags, so it runs once and only where it matters
                registry = check.probe.repository.registry
                check.pulled_directly = self._pulled_directly(registry, self.condition.failing_s(registry))
            seen = replace(seen, pulled_directly=check.pulled_directly)
        if not check.agent.done():
            return seen
        symptom = read_symptom(check.agent.result())
        return replace(seen, agent=symptom.outcome, token=seen.token or symptom.token)

    def _result(self, check: Check | None) -> Result | None:
        if check is None or check.is_cancelled or not check.runtime.done():
            return None
        result, probe = check.runtime.result(), check.probe
        is_hidden = probe.prefers_status and self.condition.mirror_status(probe.repository.registry)
        return Result.UNKNOWN if result is Result.ANSWERED and is_hidden else result

    async def _follow_up(self, check: Check, seen: Observations) -> None:
        """Once both probes have ended, note whether the agent is cut off, and then watch for the failure's end."""
        repository = check.probe.repository
        registry = repository.registry
        if await check.runtime is Result.ANSWERED:
            self._silent.discard(registry)
        agent_was_first = check.agent.done()
        failure = await check.agent
        if decide(self._with_probes(seen, check)) is Verdict.CUT_OFF:
            if agent_was_first:  # the registry may have come back in between
                failure = await self._registries.probe(repository, check.probe.tag)
            if failure:
                why = self.condition.untrusted_mirror(registry) or reason(failure.__cause__ or failure)
                self.condition.report(registry, State.CUT_OFF, why)
        if failure and registry not in self._rechecked and len(self._rechecked) < TASKS_MAX // 2:
            self._rechecked.add(registry)
            try:
                await self._recheck(repository)
            finally:
                self._rechecked.discard(registry)

    async def _recheck(self, repository: Repository) -> None:
        """An outage that no pull confirms expires, so that a mistyped name is not probed for ever."""
        registry = repository.registry
        while True:
            await asyncio.sleep(RECHECK_S)
            status = self.condition.status(registry)
            if status is None or status.state not in {State.DOWN, State.CUT_OFF}:
                return
            if await self._registries.probe(repository, Probe(repository).tag) is None:
                self.resolved(registry)
                return


def read_symptom(failure: UnavailableError | None) -> Symptom:
    """How and where a request failed."""
    if failure is None:
        return Symptom(Outcome.ANSWERED, token=False)
    kinds = (
        (is_caused_by(failure, OverQuotaError), Outcome.RATE_LIMIT),
        (is_caused_by(failure, CutOffError), Outcome.NOT_SENT),
        (failure.retry_s > 0, Outcome.SERVER_ERROR),  # `mirror.upstream.error_responses` sets it for every such status
        (is_caused_by(failure, SlowError), Outcome.OVERDUE),
        (is_caused_by(failure, TimeoutError), Outcome.TIMEOUT),
        (lacks_ca(failure), Outcome.UNTRUSTED),
        (is_caused_by(failure, ConnectError, ProxyRefusedError, PermissionError, ValueError), Outcome.UNREACHABLE),
    )
    outcome = next((kind for applies, kind in kinds if applies), Outcome.BROKEN)
    return Symptom(outcome, isinstance(failure, TokenServerError))
