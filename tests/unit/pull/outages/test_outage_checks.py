"""`Outages` alone: which probes it sends, how long it waits for them, and what it records. Time is simulated."""

import asyncio
import gc
import ssl
from dataclasses import dataclass, field
from functools import partial

import pytest

from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError
from mirror.core.registry_state import RegistryState
from mirror.pull.outages import detection, waiting
from mirror.pull.outages.detection import (
    CHECK_AFTER_S,
    CHECK_S,
    LASTED_CHECK_S,
    RECHECK_S,
    Outages,
    UnansweredError,
    Wait,
    classify,
)
from mirror.pull.outages.verdict import Evidence, RequestOutcome, Result, Verdict, decide
from mirror.pull.outages.waiting import loop_time
from mirror.pull.policy import Policy, Refused, RegistryPolicy
from mirror.upstream.connecting import ConnectTimeoutError, HungError
from mirror.upstream.endpoints import RuntimeTls
from mirror.upstream.error_responses import CutOffError, OutageError, TokenServerError
from mirror.upstream.health import SHORT_WAIT_S, WAIT_S, RegistryHealth, Server
from tests.unit.pull.moving_tag import REPOSITORY
from tests.unit.pull.outages.certificate_errors import UNKNOWN_CA, caused_by

pytestmark = pytest.mark.simulated_time

REGISTRY = REPOSITORY.registry
NEVER = 1000.0
BLOCKED = caused_by(PermissionError("blocked"))
RESET = caused_by(ConnectionResetError())
DEAD = caused_by(ConnectTimeoutError())
SLOW = caused_by(TimeoutError())
HUNG = caused_by(HungError())
UNSENT = caused_by(CutOffError())
REFUSAL = caused_by(RefusedError(403))
STATUS_503 = OutageError("503", 1.5)
LIMIT = OverQuotaError("429", 60)
NO_TOKEN = TokenServerError("503", 1.5)


@dataclass
class Scene:
    """The agent's probe ends in `agent` after `agent_s`, and the runtime's in `runtime` after `runtime_s`."""

    agent: UnavailableError | None = STATUS_503
    runtime: Result = Result.FAILED
    agent_s: float = 0.01
    runtime_s: float = 0.02
    url: str | None = "https://registry.test/probe"
    found: dict = field(default_factory=dict)
    """What the runtime's probe records."""
    tls: RuntimeTls = RuntimeTls()
    refused: Refused | None = None
    pulled_directly: bool = False

    def __post_init__(self):
        self.prober = self
        self.agent_probes = []
        self.runtime_probes = []
        self.searches = 0
        self.condition = RegistryHealth(loop_time)
        policy = Policy({REGISTRY: RegistryPolicy(refused=self.refused)}) if self.refused else Policy()
        self.outages = Outages(self, self, self._search, lambda: policy)

    def _search(self, _registry, _failing_s):
        self.searches += 1
        return self.pulled_directly

    def probe_url(self, _repository, _tag):
        return self.url

    def runtime_tls(self, _registry):
        return self.tls

    async def probe(self, _repository, _tag):
        self.agent_probes.append(loop_time())
        await asyncio.sleep(self.agent_s)
        if self.agent is None:
            self.condition.reached(REGISTRY)
        return self.agent

    async def has_recovered(self, repository):
        return await self.probe(repository, None) is None

    async def ask(self, probe, _url):
        self.runtime_probes.append(loop_time())
        result = self.runtime
        for name, value in self.found.items():
            setattr(probe, name, value)
        await asyncio.sleep(self.runtime_s)
        return result

    async def pull(self, error=STATUS_503, request_s=0.01, **wait) -> Evidence:
        """Return the evidence of a pull whose requests all fail."""

        async def request():
            await asyncio.sleep(request_s)
            raise error

        def send():
            task = asyncio.create_task(request())
            task.add_done_callback(lambda _: task.cancelled() or task.exception())
            return task

        begun_at = loop_time()
        with pytest.raises(UnansweredError) as raised:
            await asyncio.wait_for(self.outages.ask(Wait(REPOSITORY, **wait), send(), send), 10 * WAIT_S)
        self.took_s = loop_time() - begun_at
        return raised.value.evidence

    async def is_outage(self, error=STATUS_503):
        return await self.outages.is_outage(REPOSITORY, error)

    async def known_outage(self):
        self.condition.report(REGISTRY, RegistryState.DOWN)
        self.condition.lasted(REGISTRY, Server.REGISTRY, WAIT_S)
        return self

    @property
    def state(self):
        return getattr(self.condition.status(REGISTRY), "state", None)


@pytest.fixture
def logged_errors(caplog):
    """Return a function that returns what asyncio has logged about tasks and callbacks."""

    def read():
        gc.collect()
        return [each.getMessage() for each in caplog.records if each.name == "asyncio"]

    gc.collect()
    caplog.clear()
    return read


def test_the_error_of_an_unanswered_pull_has_the_failures_text_and_backoff():
    error = UnansweredError(LIMIT, Evidence(RequestOutcome.RATE_LIMIT))
    assert (str(error), error.retry_s) == ("429", 60)


def test_a_pull_fails_at_the_token_server_if_it_waits_for_one_or_its_error_names_one():
    assert Wait(REPOSITORY, error=STATUS_503).symptom == (RequestOutcome.SERVER_ERROR, False)
    assert Wait(REPOSITORY, error=NO_TOKEN).symptom == (RequestOutcome.SERVER_ERROR, True)
    assert Wait(REPOSITORY, Server.TOKENS).symptom == (RequestOutcome.TIMEOUT, True)


def test_a_server_that_speaks_plain_http_is_untrusted_like_one_with_an_unknown_ca():
    not_tls = caused_by(ssl.SSLError())
    not_tls.__cause__.reason = "WRONG_VERSION_NUMBER"
    outcomes = [classify(each).outcome for each in (not_tls, UNKNOWN_CA, RESET, None)]
    assert outcomes == [
        RequestOutcome.UNTRUSTED,
        RequestOutcome.UNTRUSTED,
        RequestOutcome.BROKEN,
        RequestOutcome.ANSWERED,
    ]


# Requests that the agent does not repeat.


@pytest.mark.parametrize(
    ("options", "is_outage", "took_s"),
    [
        pytest.param({}, True, 0.02, id="both probes fail"),
        pytest.param({"runtime": Result.ANSWERED}, False, 0.02, id="the runtime is answered"),
        pytest.param({"runtime_s": NEVER}, True, CHECK_S, id="the runtime's probe hangs"),
        pytest.param({"agent_s": NEVER}, True, 0.02, id="the agent's probe cannot change the verdict"),
        pytest.param({"url": None}, True, 0, id="no probe is possible"),
    ],
)
async def test_a_single_failure_is_judged_as_soon_as_the_probes_allow(options, is_outage, took_s):
    begun_at = loop_time()
    assert await Scene(**options).is_outage() == is_outage
    assert loop_time() - begun_at == pytest.approx(took_s, abs=0.11)


@pytest.mark.parametrize(
    ("options", "can_fall_back", "is_proven"),
    [
        pytest.param({}, False, False, id="both probes fail"),
        pytest.param({"runtime": Result.ANSWERED, "runtime_s": 3 * CHECK_S}, True, True, id="a late answer"),
        pytest.param({"runtime": Result.UNKNOWN, "pulled_directly": True}, True, False, id="an earlier direct pull"),
        pytest.param({"url": None}, False, False, id="no probe is possible"),
    ],
)
async def test_a_download_is_left_only_to_a_runtime_that_may_do_better(options, can_fall_back, is_proven):
    scene = Scene(**options)
    assert await scene.outages.can_fall_back(REPOSITORY, STATUS_503) == can_fall_back
    assert await scene.outages.can_fall_back(REPOSITORY, STATUS_503, needs_proof=True) == is_proven
    assert scene.state is None


async def test_a_download_does_not_wait_for_a_probe_that_cannot_change_the_verdict():
    scene = Scene(runtime=Result.ANSWERED, agent_s=NEVER)
    assert await asyncio.wait_for(scene.outages.can_fall_back(REPOSITORY, BLOCKED), CHECK_S)


# When a check begins.


async def test_a_refusal_is_neither_probed_nor_recorded_as_an_outage():
    scene = Scene()
    assert decide(await scene.pull(REFUSAL, kept=True)) is Verdict.OUTAGE
    assert not await scene.is_outage(REFUSAL)
    await asyncio.sleep(1)
    assert (scene.runtime_probes, scene.state) == ([], None)


async def test_failures_share_a_check_only_until_the_registry_has_worked():
    scene = Scene()
    await scene.is_outage()
    await scene.is_outage()
    assert len(scene.runtime_probes) == 1
    scene.outages.resolved(REGISTRY)
    assert scene.state is RegistryState.UP
    await scene.is_outage()
    assert len(scene.runtime_probes) == 2


@pytest.mark.parametrize("server", CHECK_AFTER_S)
async def test_a_request_that_hangs_is_left_to_a_runtime_that_reaches_the_server(server):
    scene = Scene(BLOCKED, Result.ANSWERED)
    await scene.pull(DEAD, request_s=NEVER, server=server)
    assert scene.took_s == pytest.approx(CHECK_AFTER_S[server], abs=0.2)


async def test_an_outage_takes_an_early_and_a_late_check_and_shortens_the_next_wait():
    scene = Scene()
    begun_at = loop_time()
    assert decide(await scene.pull()) is Verdict.OUTAGE
    assert [each - begun_at for each in scene.runtime_probes] == pytest.approx([0, LASTED_CHECK_S], abs=0.2)
    assert scene.took_s == pytest.approx(WAIT_S / 2, abs=0.2)
    assert scene.condition.wait_s(REGISTRY) == SHORT_WAIT_S


async def test_a_rate_limit_is_checked_later_than_an_error():
    limited, failing = Scene(LIMIT, Result.ANSWERED), Scene(STATUS_503, Result.ANSWERED)
    await limited.pull(LIMIT)
    await failing.pull(STATUS_503)
    assert limited.took_s > 3 * failing.took_s


@pytest.mark.parametrize(("runtime", "verdict"), [(Result.ANSWERED, Verdict.CUT_OFF), (Result.FAILED, Verdict.OUTAGE)])
async def test_a_slow_first_probe_ends_the_pull_only_if_the_runtime_is_answered(runtime, verdict):
    scene = Scene(runtime=runtime, runtime_s=LASTED_CHECK_S + 3)
    assert decide(await scene.pull()) is verdict
    assert scene.took_s == pytest.approx(scene.runtime_s if verdict is Verdict.CUT_OFF else WAIT_S, abs=0.3)


async def test_an_early_answer_to_the_runtime_does_not_count_for_the_late_check():
    scene = Scene(None, Result.ANSWERED)
    asyncio.get_running_loop().call_later(1, setattr, scene, "runtime", Result.FAILED)
    assert (await scene.pull()).runtime is Result.FAILED


async def test_the_late_check_is_a_new_one_even_if_an_earlier_one_still_runs():
    scene = Scene(runtime_s=NEVER)
    await scene.pull()
    assert len(scene.runtime_probes) == 2
    assert scene.took_s == pytest.approx(WAIT_S, abs=0.2)


async def test_a_known_outage_still_gives_the_probes_their_time():
    scene = await Scene(runtime_s=NEVER).known_outage()
    await scene.pull()
    assert scene.took_s == pytest.approx(CHECK_S, abs=0.2)


async def test_a_pull_that_cannot_be_checked_ends_when_its_failures_have_lasted():
    scene = Scene(url=None)
    assert (await scene.pull()).has_lasted
    assert scene.took_s == pytest.approx(WAIT_S / 2, abs=0.2)


async def test_a_waiting_pull_computes_its_verdict_only_when_it_learns_something(monkeypatch):
    seen = []
    monkeypatch.setattr(detection, "is_settled", seen.append)
    await Scene(runtime_s=NEVER, agent_s=NEVER).pull(HUNG, request_s=2 * WAIT_S)
    assert len(seen) == 1


async def test_a_request_that_outlasts_the_wait_wakes_its_pull_rarely(monkeypatch):
    steps_s = []

    async def wait_step(tasks, wait_s, step_s):
        steps_s.append(step_s)
        return await waiting.wait_step(tasks, wait_s, step_s)

    monkeypatch.setattr(detection, "wait_step", wait_step)
    await Scene(url=None).pull(HUNG, request_s=2 * WAIT_S)
    assert (steps_s[0], steps_s[-1]) == (waiting.STEP_S, WAIT_S)


@pytest.mark.parametrize("error", [SLOW, REFUSAL], ids=["it is left to the runtime", "a kept refusal has not lasted"])
async def test_a_pull_does_not_shorten_later_waits_if(error):
    scene = Scene()
    scene.condition.report(REGISTRY, RegistryState.DOWN)
    await scene.pull(error, kept=True)
    assert scene.condition.wait_s(REGISTRY) == WAIT_S


@pytest.mark.parametrize(
    ("error", "agent", "last"),
    [
        (UNSENT, SLOW, RequestOutcome.SLOW),
        (UNSENT, DEAD, RequestOutcome.UNREACHABLE),
        (BLOCKED, SLOW, RequestOutcome.UNREACHABLE),
    ],
)
async def test_a_slow_probe_stands_only_for_a_request_that_was_not_sent(error, agent, last):
    assert (await Scene(agent, agent_s=0.5).pull(error)).last is last


# The evidence.


@pytest.mark.parametrize(
    ("prefers_status", "status", "runtime", "counted"),
    [
        (True, 403, Result.ANSWERED, Result.UNKNOWN),
        (False, 403, Result.ANSWERED, Result.ANSWERED),
        (True, 0, Result.ANSWERED, Result.ANSWERED),
        (True, 403, Result.FAILED, Result.FAILED),
    ],
)
async def test_an_answer_that_may_be_another_mirrors_does_not_count(prefers_status, status, runtime, counted):
    scene = await Scene(runtime=runtime, found={"prefers_status": prefers_status}).known_outage()
    scene.condition.mirror_failed(REGISTRY).status = status
    assert (await scene.pull()).runtime is counted


@pytest.mark.parametrize(
    ("agent", "is_login_refused", "refused", "is_outage"),
    [
        (NO_TOKEN, True, Refused.KEEP, True),
        (NO_TOKEN, True, None, False),
        (NO_TOKEN, False, Refused.KEEP, False),
        (RESET, True, Refused.KEEP, False),
    ],
)
async def test_a_server_that_fails_tokens_and_refuses_passwords_is_down_only_by_the_rule(
    agent, is_login_refused, refused, is_outage
):
    scene = Scene(agent, Result.ANSWERED, found={"is_login_refused": is_login_refused}, refused=refused)
    assert await scene.is_outage(NO_TOKEN) == is_outage


@pytest.mark.parametrize(("runtime", "searches"), [(Result.UNKNOWN, 1), (Result.LISTENING, 1), (Result.FAILED, 0)])
async def test_direct_pulls_are_searched_once_and_only_if_the_runtimes_result_is_unclear(runtime, searches):
    scene = Scene(BLOCKED, runtime, pulled_directly=True)
    assert await scene.is_outage(BLOCKED) == (not searches)
    await asyncio.sleep(1)
    assert scene.searches == searches


@pytest.mark.parametrize("is_custom", [False, True])
@pytest.mark.parametrize("redirect", [None, "https://registry.test"])
async def test_only_a_redirected_probe_lacks_the_runtimes_tls_settings(is_custom, redirect):
    scene = Scene(found={"redirect": redirect}, tls=RuntimeTls(is_custom=is_custom))
    assert (await scene.pull(HUNG, request_s=WAIT_S)).custom_tls == bool(is_custom and redirect)


@pytest.mark.parametrize(("error", "agent"), [(NO_TOKEN, STATUS_503), (STATUS_503, NO_TOKEN)])
async def test_a_failure_at_the_token_server_does_not_cut_the_agent_off(error, agent):
    assert decide(await Scene(agent, Result.ANSWERED).pull(error)) is Verdict.FALL_BACK


@pytest.mark.parametrize("has_answered", [False, True])
async def test_an_unreachable_token_server_is_down_only_if_it_has_answered_before(has_answered):
    error = TokenServerError("blocked")
    scene = Scene(error, Result.UNKNOWN)
    if has_answered:
        scene.condition.answered(REGISTRY, Server.TOKENS)
    assert await scene.is_outage(error) == has_answered


# What is recorded.


@pytest.mark.parametrize(
    ("error", "state", "limited"),
    [(STATUS_503, RegistryState.DOWN, []), (LIMIT, RegistryState.RATE_LIMITED, [REGISTRY])],
)
async def test_an_outage_and_a_rate_limit_are_reported_as_what_they_are(error, state, limited):
    scene = Scene(error)
    await scene.is_outage(error)
    assert (scene.state, scene.condition.limited_tags()) == (state, limited)


async def test_a_registry_that_resolves_another_tag_meanwhile_is_not_reported_as_down():
    scene = Scene()
    asyncio.get_running_loop().call_later(1, scene.condition.resolved, REGISTRY)
    await scene.pull()
    assert scene.state is RegistryState.UP


async def test_pulls_that_share_a_check_cause_one_confirming_probe():
    scene = Scene(BLOCKED, Result.ANSWERED)
    await asyncio.gather(*(scene.is_outage(BLOCKED) for _ in range(3)))
    await asyncio.sleep(1)
    assert len(scene.agent_probes) == 2
    assert "blocked" in scene.condition.cut_off[REGISTRY]


async def test_an_agent_whose_probe_fails_after_the_runtimes_answer_is_cut_off_without_a_second_one():
    scene = Scene(STATUS_503, Result.ANSWERED, agent_s=1)
    await scene.is_outage(BLOCKED)
    await asyncio.sleep(3)
    assert (len(scene.agent_probes), scene.condition.cut_off) == (1, {REGISTRY: "503"})


@pytest.mark.parametrize("second", [None, LIMIT])
async def test_a_registry_that_came_back_between_the_probes_does_not_cut_the_agent_off(second, logged_errors):
    scene = Scene(BLOCKED, Result.ANSWERED, runtime_s=1)
    asyncio.get_running_loop().call_later(0.5, setattr, scene, "agent", second)
    await scene.is_outage(BLOCKED)
    await asyncio.sleep(1)
    assert (scene.state, logged_errors()) == (None, [])


async def test_a_runtime_that_is_answered_after_the_verdict_still_shows_that_the_agent_is_cut_off():
    scene = Scene(BLOCKED, Result.ANSWERED, runtime_s=2 * CHECK_S)
    await scene.is_outage(BLOCKED)
    await asyncio.sleep(2 * CHECK_S)
    assert scene.state is RegistryState.CUT_OFF


@pytest.mark.parametrize(
    ("agent", "runtime", "ends"),
    [(STATUS_503, Result.FAILED, True), (BLOCKED, Result.FAILED, False), (STATUS_503, Result.ANSWERED, False)],
)
async def test_a_cut_off_agent_sends_requests_again_if_it_reaches_a_server_that_fails_everyone(agent, runtime, ends):
    scene = Scene(agent, runtime)
    scene.condition.report(REGISTRY, RegistryState.CUT_OFF)
    scene.condition.report = lambda *_: None  # the verdict would replace the state in any case
    await scene.pull(UNSENT)
    assert (not scene.condition.cut_off) == ends


@pytest.mark.parametrize("runtime", [Result.FAILED, Result.ANSWERED])
async def test_a_failing_registry_is_probed_now_and_then_until_it_answers(runtime):
    scene = Scene(runtime=runtime)
    await scene.is_outage()
    await asyncio.sleep(1)
    scene.agent_probes.clear()
    await asyncio.sleep(2 * RECHECK_S)
    assert len(scene.agent_probes) == 2
    assert scene.state is not RegistryState.UP
    scene.agent = None
    await asyncio.sleep(3 * RECHECK_S)
    assert (len(scene.agent_probes), scene.state) == (3, RegistryState.UP)


@pytest.mark.parametrize("why", ["a pull has worked", "the probe was answered", "no outage was found"])
async def test_no_probes_follow_if(why, logged_errors):
    scene = Scene(None if why == "the probe was answered" else STATUS_503)
    if why == "no outage was found":
        await scene.pull(SLOW, request_s=WAIT_S)
    else:
        await scene.is_outage()
    if why == "a pull has worked":
        scene.outages.resolved(REGISTRY)
    await asyncio.sleep(1)
    scene.agent_probes.clear()
    await asyncio.sleep(2 * RECHECK_S)
    assert (scene.agent_probes, logged_errors()) == ([], [])


# Background tasks.


async def test_background_work_runs_once_for_each_key_and_leaves_room_for_no_more_than_the_limit(monkeypatch):
    monkeypatch.setattr(detection, "TASKS_MAX", 2)
    scene = Scene()
    begun = []

    async def work(key):
        begun.append(key)
        await asyncio.sleep(1)

    for key in "aabc":
        scene.outages.diagnose(key, partial(work, key))
    await scene.is_outage()
    await asyncio.sleep(2)
    scene.outages.diagnose("a", partial(work, "a"))
    await asyncio.sleep(2)
    assert (begun, scene.runtime_probes) == (["a", "b", "a"], [])


async def test_rechecks_leave_half_of_the_tasks_for_checks(monkeypatch):
    monkeypatch.setattr(detection, "TASKS_MAX", 6)
    scene = Scene()
    for key in "abc":
        scene.outages.diagnose(key, partial(asyncio.sleep, NEVER))
    await scene.is_outage()
    await asyncio.sleep(2 * RECHECK_S)
    assert len(scene.agent_probes) == 1


async def test_work_that_nobody_waits_for_fails_quietly(logged_errors):
    async def fail():
        await asyncio.sleep(0.1)
        raise UnavailableError

    def send():
        return asyncio.create_task(fail())

    outages = Scene().outages
    outages.diagnose("key", fail)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(outages.ask(Wait(REPOSITORY), send(), send), 1)
    await asyncio.sleep(WAIT_S)
    assert logged_errors() == []


async def test_closing_ends_all_pulls_and_probes_quietly(logged_errors):
    scene = Scene(agent_s=NEVER, runtime_s=NEVER)
    request = asyncio.create_task(asyncio.sleep(NEVER))
    before = asyncio.all_tasks()
    scene.outages.diagnose("key", partial(asyncio.sleep, NEVER))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(scene.outages.ask(Wait(REPOSITORY), request, lambda: request), WAIT_S / 3)
    await asyncio.wait_for(scene.outages.aclose(), 1)
    assert asyncio.all_tasks() == before
    assert logged_errors() == []
