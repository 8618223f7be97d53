"""`TokenServers` alone: when it tests a token server, and which pulls wait for that. Time is simulated."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from mirror.core.errors import OverQuotaError, RefusedError
from mirror.pull.outages.detection import CHECK_S, Outages
from mirror.pull.outages.probes import Probes
from mirror.pull.outages.token_servers import EARLY_PAUSE_S, TEST_INTERVAL_S, TESTS_BURST, TokenServers
from mirror.pull.outages.verdict import RequestOutcome, Verdict, decide
from mirror.pull.outages.waiting import loop_time
from mirror.pull.policy import TAG_MOMENT_S, Policy, Refused, RegistryPolicy
from mirror.upstream.endpoints import RuntimeTls
from mirror.upstream.error_responses import LoginMissingError, OutageError
from mirror.upstream.health import WAIT_S, RegistryHealth, Server
from tests.support.upstreams import NO_POLICY
from tests.unit.pull.moving_tag import REPOSITORY, V1
from tests.unit.pull.outages.certificate_errors import caused_by

pytestmark = pytest.mark.simulated_time

REGISTRY = REPOSITORY.registry
BEARER = RefusedError(401, (("WWW-Authenticate", 'Bearer realm="https://auth.test/token",scope="one"'),))
OTHER_SCOPE = RefusedError(401, (("WWW-Authenticate", 'Bearer realm="https://auth.test/token",scope="two"'),))
BASIC = RefusedError(401, (("WWW-Authenticate", 'Basic realm="registry"'),))
DOWN = OutageError("503", 1.5)
SLOW = caused_by(TimeoutError())
REFUSES = caused_by(RefusedError(403))
LIMITS = OverQuotaError("429", 60)
LATER_S = 1.1 * TAG_MOMENT_S
PODMAN = replace(V1, all_or_nothing=True)


class Registry:
    """A registry that cannot be probed. Its token server ends each test in `error` after `test_s`."""

    def __init__(self, error=None, *, keeps=False, test_s=0.01):
        self.error = error
        self.test_s = test_s
        self.tests = 0
        self.greeting = BEARER
        self.condition = RegistryHealth(loop_time)
        self.prober = self.tokens = self
        policy = Policy({REGISTRY: RegistryPolicy(refused=Refused.KEEP)}) if keeps else Policy()
        self.servers = TokenServers(
            self, Outages(self, Probes(None, NO_POLICY), lambda *_: False, Policy), lambda: policy
        )

    def probe_url(self, _repository, _tag):
        return None

    def runtime_tls(self, _registry):
        return RuntimeTls()

    async def try_token(self, registry, _challenge):
        self.tests += 1
        await asyncio.sleep(self.test_s)
        if self.error:
            raise self.error
        self.condition.answered(registry, Server.TOKENS)

    async def greet(self, _registry, _authorization):
        if self.greeting:
            raise self.greeting

    async def examine(self, refusal=BEARER, request=V1, *, early=None, is_known=True, is_anonymous=True):
        return await self.servers.examine(request, refusal, early, is_known=is_known, is_anonymous=is_anonymous)

    async def pull(self):
        """A client gets the challenge and comes back with a token."""
        unanswered = await self.examine()
        self.servers.authenticated(REGISTRY)
        return unanswered

    async def use_up_the_burst(self):
        for _ in range(TESTS_BURST):
            await self.pull()
            await asyncio.sleep(LATER_S)
        self.tests = 0

    async def is_tested(self, **options):
        """Whether a challenge leads to a test, in the background or not."""
        before = self.tests
        await self.examine(**options)
        await asyncio.sleep(0.001)
        return self.tests > before

    async def is_challenged(self, authorization=None):
        try:
            await self.servers.greet(REGISTRY, authorization)
        except RefusedError:
            return True
        return False

    def begins_early(self, refusal=BEARER):
        with suppress(RefusedError), self.servers.testing_early(REGISTRY) as early:
            raise refusal
        return early


# Refusals that need no test.


@pytest.mark.parametrize(
    ("refusal", "request_", "is_anonymous", "keeps", "verdict"),
    [
        pytest.param(RefusedError(404), V1, True, True, None, id="no refusal of the client"),
        pytest.param(BASIC, V1, True, True, None, id="containerd can still log in"),
        pytest.param(BASIC, PODMAN, True, True, Verdict.OUTAGE, id="podman cannot"),
        pytest.param(BASIC, PODMAN, True, False, None, id="and there is no rule"),
        pytest.param(BEARER, V1, False, True, Verdict.OUTAGE, id="a login is refused"),
        pytest.param(BEARER, V1, False, False, Verdict.FALL_BACK, id="and there is no rule"),
        pytest.param(RefusedError(403), V1, True, True, Verdict.OUTAGE, id="no login is offered"),
        pytest.param(LoginMissingError(403), V1, True, True, Verdict.FALL_BACK, id="only the agent lacks a login"),
    ],
)
async def test_a_refusal_is_an_outage_only_by_the_rule_and_after_the_clients_last_attempt(
    refusal, request_, is_anonymous, keeps, verdict
):
    registry = Registry(keeps=keeps)
    unanswered = await registry.examine(refusal, request_, is_anonymous=is_anonymous)
    assert (unanswered and decide(unanswered.evidence), registry.tests) == (verdict, 0)
    assert registry.condition.is_down(REGISTRY) == (verdict is Verdict.OUTAGE)
    assert ('refused = "keep"' in str(unanswered)) == (verdict is Verdict.OUTAGE)


async def test_the_refusal_of_an_unknown_tag_does_not_put_the_registry_down():
    registry = Registry(keeps=True)
    await registry.examine(is_known=False, is_anonymous=False)
    assert not registry.condition.is_down(REGISTRY)


async def test_an_outage_of_the_token_server_is_not_blamed_on_the_rule():
    unanswered = await Registry(DOWN, keeps=True).examine(request=PODMAN)
    assert str(unanswered) == "503"


# How often a server is tested.


async def test_a_working_server_gets_a_burst_of_tests_and_then_one_in_each_interval():
    registry = Registry()
    for _ in range(2 * TESTS_BURST):
        assert await registry.pull() is None
        await asyncio.sleep(LATER_S)
    assert registry.tests == TESTS_BURST
    await asyncio.sleep(TEST_INTERVAL_S)
    await registry.pull()
    assert registry.tests == TESTS_BURST + 1


async def test_a_server_that_has_just_worked_is_not_tested():
    registry = Registry()
    assert [await registry.is_tested() for _ in range(2)] == [True, False]
    registry = Registry()
    registry.servers.authenticated(REGISTRY)
    assert not await registry.is_tested()


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize("how", ["comes back", "stays away", "had a login"])
async def test_a_server_is_tested_beyond_the_limit_only_if_a_client_went_there_and_stayed_away(how, is_known):
    registry = Registry()
    await registry.use_up_the_burst()
    await registry.examine(is_anonymous=how != "had a login")
    if how == "comes back":
        registry.servers.authenticated(REGISTRY)
    await asyncio.sleep(LATER_S)
    assert await registry.is_tested(is_known=is_known) == (how == "stays away")


async def test_an_unknown_tag_causes_no_routine_test_and_waits_for_no_other():
    registry = Registry(DOWN)
    assert not await registry.is_tested(is_known=False)
    await asyncio.sleep(LATER_S)
    assert await asyncio.wait_for(registry.examine(is_known=False), 0.001) is None


@pytest.mark.parametrize(("keeps", "tests"), [(False, 1), (True, 2)])
async def test_repositories_share_a_test_unless_its_refusal_would_count(keeps, tests):
    registry = Registry(keeps=keeps)
    await asyncio.gather(*(registry.examine(each, PODMAN) for each in (BEARER, OTHER_SCOPE)))
    assert registry.tests == tests


async def test_all_pulls_that_begin_during_a_test_learn_of_the_outage():
    registry = Registry(DOWN)
    assert all(await asyncio.gather(*(registry.examine() for _ in range(TESTS_BURST + 1))))


# What a test shows.


@pytest.mark.parametrize(("keeps", "last"), [(False, RequestOutcome.REFUSED), (True, RequestOutcome.RATE_LIMIT)])
async def test_a_rate_limit_for_anonymous_tokens_is_a_failure_only_by_the_rule(keeps, last):
    assert (await Registry(LIMITS, keeps=keeps).examine(request=PODMAN)).evidence.last is last


async def test_every_pull_waits_for_the_test_of_a_server_that_is_down():
    registry = Registry(DOWN)
    for _ in range(TESTS_BURST + 2):
        assert decide((await registry.examine()).evidence) is Verdict.OUTAGE


@pytest.mark.parametrize(("error", "waits"), [(SLOW, False), (REFUSES, True)])
async def test_pulls_stop_waiting_for_tests_only_of_a_server_that_does_not_answer_the_agent(error, waits):
    registry = Registry(error)
    assert decide((await registry.pull()).evidence) is Verdict.FALL_BACK
    await asyncio.sleep(LATER_S)
    assert bool(await registry.pull()) == waits
    await asyncio.sleep(LATER_S)
    assert registry.tests == 2


async def test_pulls_wait_for_tests_again_once_the_server_has_answered_the_agent():
    registry = Registry(SLOW)
    await registry.pull()
    registry.error = None
    await asyncio.sleep(LATER_S)
    await registry.pull()
    await asyncio.sleep(2 * LATER_S)
    registry.error = DOWN
    assert await registry.pull()


async def test_a_test_that_finds_no_outage_clears_the_suspicion():
    registry = Registry()
    await registry.use_up_the_burst()
    await registry.examine()
    await asyncio.sleep(LATER_S)
    registry.error = REFUSES
    assert [await registry.is_tested() for _ in range(2)] == [True, False]


# Early tests.


async def test_a_test_begins_early_only_after_a_challenge_and_is_the_pulls_only_one():
    registry = Registry()
    assert registry.begins_early() is None
    await registry.pull()
    assert not await registry.is_tested(early=registry.begins_early())
    await asyncio.sleep(0.9 * TAG_MOMENT_S)
    registry.servers.authenticated(REGISTRY)
    await asyncio.sleep(LATER_S)
    registry.error = REFUSES
    early = registry.begins_early()
    await asyncio.sleep(0.1)
    assert await registry.examine(early=early)
    assert registry.tests == 2


async def test_a_server_that_becomes_suspect_during_the_request_is_tested_after_it():
    registry = Registry()
    await registry.examine()
    early = registry.begins_early()
    assert early.test is None
    await asyncio.sleep(LATER_S)
    assert registry.begins_early() is None
    assert await registry.is_tested(early=early)


async def test_no_test_begins_early_at_a_server_that_does_not_answer_the_agent():
    registry = Registry(SLOW)
    await registry.pull()
    await asyncio.sleep(LATER_S)
    assert registry.begins_early() is None


@pytest.mark.parametrize(("refusal", "pauses"), [(BEARER, False), (RefusedError(403), True)])
async def test_early_tests_pause_after_a_request_without_a_challenge(refusal, pauses):
    registry = Registry()
    await registry.pull()
    with pytest.raises(RefusedError), registry.servers.testing_early(REGISTRY):
        raise refusal
    assert (registry.begins_early() is None) == pauses
    await asyncio.sleep(EARLY_PAUSE_S + 1)
    assert registry.begins_early()


# Clients that get their token before they name an image.


@pytest.mark.parametrize(
    ("error", "test_s", "is_challenged"),
    [(None, 0, True), (REFUSES, 0, True), (LIMITS, 0, True), (DOWN, 0, False), (None, WAIT_S, False)],
)
async def test_podman_is_not_sent_to_a_token_server_that_fails(error, test_s, is_challenged):
    registry = Registry(error, test_s=test_s)
    assert await asyncio.wait_for(registry.is_challenged(), CHECK_S + 0.1) == is_challenged


async def test_a_greeting_needs_no_test_if_the_client_will_not_go_to_a_token_server():
    registry = Registry(DOWN)
    assert await registry.is_challenged("Bearer token")
    registry.greeting = BASIC
    assert await registry.is_challenged()
    registry.greeting = None
    assert not await registry.is_challenged()
    assert registry.tests == 0


async def test_a_failed_test_spares_all_following_greetings_the_challenge():
    registry = Registry(DOWN)
    assert not any([await registry.is_challenged() for _ in range(TESTS_BURST + 1)])


async def test_a_greeted_client_that_stays_away_makes_the_server_suspect():
    registry = Registry()
    await registry.use_up_the_burst()
    registry.error = DOWN
    assert await registry.is_challenged()
    await asyncio.sleep(LATER_S)
    assert not await registry.is_challenged()
