"""Which host answers a request, which credentials it sees, and what the operator is told about the others."""

import asyncio
import ssl
import time
from dataclasses import replace
from pathlib import Path

import pytest

from mirror.core.content.download_request import DownloadRequest
from mirror.core.errors import NotFoundError, OverQuotaError, RefusedError, SourceError, UnavailableError
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.core.oci import Repository, Tag
from mirror.core.registry_state import RegistryState
from mirror.upstream.bypasses import Bypasses, Cause
from mirror.upstream.challenge import basic_header
from mirror.upstream.connecting import ConnectTimeoutError, DialTimeoutError
from mirror.upstream.destination_policy import DestinationPolicy
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from mirror.upstream.error_responses import LoginMissingError
from mirror.upstream.health import RegistryHealth, Server
from mirror.upstream.logins import Logins
from mirror.upstream.mirrors import MIRROR_S_MAX, PAUSES_S, Mirrors
from mirror.upstream.prefetch_logins import USERNAME
from mirror.upstream.sender import Sender
from tests.support.simulated_time import run
from tests.unit.upstream.scripted_registry import REGISTRY, REPOSITORY, wanted

CACHE = Endpoint("https://cache.test", lets_log_in=True)
OF_RULE = Endpoint("https://cache.test")
ITSELF = Endpoint(f"https://{REGISTRY}")
TAG = wanted(Tag("v1"))
LAYER = wanted()
SIGNATURE = wanted(Tag("sha256-" + "0" * 64), user_agent="docker/29.1.0 containerd-client/2.2.0")
DECISIVE = replace(TAG, is_decisive=True)
PASSWORD = basic_header("alice", "secret")
TOKEN = "Bearer token"
CHALLENGE = RefusedError(401, (("WWW-Authenticate", 'Basic realm="cache"'),))
LACKS_FILE = replace(CACHE, missing_files=(Path("client.pem"),))


class Hosts:
    """A mirror in front of the registry. Each serves a request, unless `errors` has an entry for its endpoint."""

    def __init__(self, mirror=CACHE, error=None, *, ping=200, keeps=False, **hosts_toml):
        if mirror is OF_RULE:
            registries = Registries({REGISTRY: (mirror, ITSELF)})
        else:
            registries = Registries({}, {REGISTRY: ExistingHosts((mirror,) if mirror else (), **hosts_toml)})
        self.errors = {mirror: error}
        self.delay_s = 0
        self.registry_s = 0
        self.ping = ping
        self.pings = 0
        self.asked = []
        self.health = RegistryHealth(time.monotonic)
        self.bypasses = Bypasses()
        self.registries = registries
        self.logins = logins = Logins()
        self.sender = Sender(registries, self.health, logins, DestinationPolicy(lambda: False))
        self.sender.ping = self._ping
        self.mirrors = Mirrors(registries, self.health, self.bypasses, self.sender, logins, keeps=lambda _: keeps)

    def pull(self, request=TAG):
        """Return the endpoint that serves the request, or the error."""

        async def pull():
            begun_at = asyncio.get_running_loop().time()
            try:
                return await self.mirrors.first(request, self._ask)
            except SourceError as error:
                return error
            finally:
                self.took_s = asyncio.get_running_loop().time() - begun_at
                await asyncio.sleep(0.001)
                assert len(asyncio.all_tasks()) == 1, "no request outlives the pull"

        return run(pull())

    def seen_by(self, endpoint):
        return [authorization for each, authorization in self.asked if each == endpoint]

    async def _ask(self, endpoint, request):
        self.asked.append((endpoint, request.authorization))
        self.last_request = request
        if endpoint != ITSELF:
            await asyncio.sleep(self.delay_s)
        elif self.registry_s:
            await asyncio.sleep(self.registry_s)
        if error := self.errors.get(endpoint):
            raise error
        return endpoint

    async def _ping(self, _registry, _endpoint):
        self.pings += 1
        await asyncio.sleep(self.delay_s)
        return self.ping


def caused_by(cause):
    error = UnavailableError("no connection")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("status", [401, 403])
def test_a_cache_in_the_registrys_place_cannot_count_as_broken_before_it_has_served_the_agent(status):
    hosts = Hosts(error=RefusedError(status), replaces_registry=True)
    assert type(hosts.pull()) is LoginMissingError
    hosts.errors.clear()
    assert hosts.pull() == CACHE
    hosts.errors[CACHE] = RefusedError(status)
    assert type(hosts.pull()) is RefusedError


@pytest.mark.parametrize(
    ("last", "status", "asked"),
    [(ITSELF, 401, TAG), (CACHE, 404, TAG), (CACHE, 401, replace(TAG, all_or_nothing=True))],
    ids=["the registry", "a missing tag", "podman"],
)
def test_no_other_refusal_of_the_last_host_is_blamed_on_a_missing_login(last, status, asked):
    hosts = Hosts(replaces_registry=True) if last is CACHE else Hosts(None)
    hosts.errors[last] = RefusedError(status)
    assert hosts.pull(asked) is hosts.errors[last]


def test_a_fallback_that_refuses_the_agent_leaves_the_tag_to_the_runtime_instead_of_showing_an_outage():
    hosts = Hosts(None, fallback=CACHE)
    hosts.errors = {ITSELF: UnavailableError(), CACHE: RefusedError(403)}
    assert type(hosts.pull()) is NotFoundError


def test_a_fallback_that_lacks_the_tag_does_not_hide_the_registrys_failure():
    hosts = Hosts(None, fallback=CACHE)
    hosts.errors = {ITSELF: UnavailableError(), CACHE: RefusedError(404)}
    assert hosts.pull() is hosts.errors[ITSELF]


@pytest.mark.parametrize(("asked", "has_answer"), [(TAG, True), (LAYER, False)])
def test_the_agent_asks_a_fallback_only_for_a_tag(asked, has_answer):
    hosts = Hosts(None, fallback=CACHE)
    hosts.errors[ITSELF] = UnavailableError()
    assert (hosts.pull(asked) == CACHE) == has_answer


@pytest.mark.parametrize(("asked", "server"), [(TAG, ITSELF), (LAYER, replace(CACHE, resolves=False))])
def test_a_cache_that_may_not_resolve_tags_still_serves_layers(asked, server):
    assert Hosts(replace(CACHE, resolves=False)).pull(asked) == server


@pytest.mark.parametrize(
    ("error", "is_obstacle"),
    [(RefusedError(403), True), (RefusedError(404), False), (caused_by(ssl.SSLError()), False)],
)
def test_the_check_fails_at_a_cache_in_the_registrys_place_only_for_a_refusal(error, is_obstacle):
    assert Hosts(replaces_registry=True).mirrors.is_obstacle(CACHE, TAG, error) == is_obstacle


def test_a_token_that_a_cache_has_seen_is_withheld_only_from_the_registry_behind_that_cache():
    hosts = Hosts(error=CHALLENGE)
    hosts.pull(replace(TAG, authorization=TOKEN))
    assert hosts.sender._is_mirrors_token(REGISTRY, TOKEN)
    assert not hosts.sender._is_mirrors_token("other.test", TOKEN)


def test_a_registry_that_is_listed_before_a_cache_gets_its_own_token():
    hosts = Hosts(replace(ITSELF, lets_log_in=True), CHALLENGE)
    hosts.pull(replace(TAG, authorization=TOKEN))
    assert not hosts.sender._is_mirrors_token(REGISTRY, TOKEN)


@pytest.mark.parametrize(
    ("mirror", "error", "asked", "seen"),
    [
        (CACHE, CHALLENGE, replace(TAG, authorization=PASSWORD), [None, PASSWORD]),
        (CACHE, CHALLENGE, TAG, [None]),
        (CACHE, RefusedError(403), replace(TAG, authorization=PASSWORD), [None]),
        (CACHE, CHALLENGE, replace(TAG, authorization=PASSWORD, all_or_nothing=True), [None]),
        (OF_RULE, CHALLENGE, replace(TAG, authorization=PASSWORD), [None]),
    ],
    ids=["challenge", "no password", "no challenge", "podman", "only a rule names it"],
)
def test_a_mirror_is_asked_again_with_the_password_only_where_the_runtime_would_log_in(mirror, error, asked, seen):
    hosts = Hosts(mirror, error)
    hosts.pull(asked)
    assert hosts.seen_by(mirror) == seen


def test_a_cache_that_begins_to_challenge_does_not_get_the_registrys_token():
    hosts = Hosts(error=RefusedError(404))
    assert hosts.pull(replace(TAG, authorization=TOKEN)) == ITSELF
    hosts.errors[CACHE] = CHALLENGE
    hosts.pull(replace(TAG, authorization=TOKEN))
    assert hosts.seen_by(CACHE) == [None, None]


def test_dockers_lookup_of_signatures_ends_at_a_caches_404():
    assert Hosts(error=RefusedError(404)).pull(SIGNATURE).status == 404


@pytest.mark.parametrize(
    ("asked", "error"),
    [
        (SIGNATURE, RefusedError(408)),
        (SIGNATURE, UnavailableError()),
        (TAG, RefusedError(404)),
        (LAYER, RefusedError(412)),
        (replace(TAG, user_agent=OWN_CLIENT), RefusedError(412)),
    ],
)
def test_a_failure_that_cannot_be_a_block_of_a_pods_tag_leads_to_the_registry(asked, error):
    assert Hosts(error=error).pull(asked) == ITSELF


def test_a_caches_block_reaches_the_client_and_is_not_reported_as_a_missing_login():
    hosts = Hosts(error=RefusedError(412))
    assert hosts.pull().status == 412
    assert hosts.bypasses.describe() == []


@pytest.mark.parametrize(
    ("error", "authorization", "at_first"),
    [
        (CHALLENGE, None, LoginMissingError),
        (CHALLENGE, PASSWORD, NotFoundError),
        (RefusedError(403), None, NotFoundError),
    ],
)
def test_a_caches_refusal_means_a_missing_login_until_it_has_served_the_agent(error, authorization, at_first):
    asked = replace(TAG, authorization=authorization)
    hosts = Hosts(error=error)
    assert type(hosts.pull(asked)) is at_first
    hosts.errors.clear()
    assert hosts.pull(asked) == CACHE
    hosts.errors[CACHE] = error
    assert type(hosts.pull(asked)) is RefusedError


@pytest.mark.parametrize(
    ("settings", "is_skipped"),
    [({}, True), ({"headers": (("X-Key", "a"),)}, False), ({"client_certificates": ((Path("a.pem"), None),)}, False)],
)
def test_a_closed_cache_is_skipped_unless_it_may_only_refuse_the_credentials_in_hosts_toml(settings, is_skipped):
    hosts = Hosts(replace(CACHE, **settings), RefusedError(403), ping=403)
    assert (hosts.pull() == ITSELF) == is_skipped
    assert hosts.bypasses.hosts(Cause.CACHE_CLOSED) == ([] if is_skipped else ["cache.test"])


def test_a_closed_mirror_that_only_a_rule_names_is_skipped_and_stays_reported():
    hosts = Hosts(OF_RULE, RefusedError(403), ping=403)
    assert hosts.pull() == ITSELF
    hosts.bypasses.mirrored(REPOSITORY)
    assert hosts.bypasses.hosts(Cause.CACHE_CLOSED) == ["cache.test"]


@pytest.mark.parametrize(("error", "pings"), [(RefusedError(403), 1), (RefusedError(404), 0), (CHALLENGE, 0)])
def test_neither_a_missing_image_nor_a_challenge_costs_a_cache_a_further_request(error, pings):
    hosts = Hosts(error=error)
    hosts.pull()
    assert hosts.pings == pings


@pytest.mark.parametrize(("mirror", "requests"), [(CACHE, 6), (OF_RULE, 1)])
def test_a_rate_limited_mirror_is_asked_again_only_if_the_runtime_uses_it(mirror, requests):
    hosts = Hosts(mirror, OverQuotaError("429", 1))
    assert hosts.pull() == ITSELF
    assert len(hosts.seen_by(mirror)) == requests


@pytest.mark.parametrize(
    ("mirror", "error", "is_named"),
    [
        (CACHE, UnavailableError("500", 1), True),
        (CACHE, UnavailableError("no connection"), False),
        (CACHE, RefusedError(404), False),
        (OF_RULE, UnavailableError("500", 1), False),
    ],
)
def test_an_unreachable_registry_is_explained_only_by_an_error_response_of_the_runtimes_cache(mirror, error, is_named):
    hosts = Hosts(mirror, error)
    hosts.pull()
    hosts.health.report(REGISTRY, RegistryState.CUT_OFF)
    assert (REGISTRY in hosts.health.failing_caches()) == is_named


@pytest.mark.parametrize(("authorization", "is_pod"), [(None, True), (basic_header(USERNAME, "ticket"), False)])
def test_only_a_pods_request_shows_whether_a_cache_serves_pods(authorization, is_pod):
    asked = replace(TAG, authorization=authorization)
    hosts = Hosts(error=RefusedError(403))
    hosts.pull(asked)
    assert bool(hosts.bypasses.refusing(REPOSITORY)) == is_pod
    hosts.errors.clear()
    hosts.pull(asked)
    assert bool(hosts.mirrors.served_to_pods) == is_pod


def test_a_request_past_the_mirrors_does_not_end_a_caches_refusal():
    hosts = Hosts(error=RefusedError(403))
    hosts.pull()
    assert hosts.pull(replace(DownloadRequest.of(TAG), past_mirrors=True)) == ITSELF
    assert hosts.bypasses.refusing(REPOSITORY) == "cache.test"


@pytest.mark.parametrize("asked", [TAG, LAYER])
def test_a_slow_cache_is_never_skipped(asked):
    hosts = Hosts()
    hosts.delay_s = 2 * MIRROR_S_MAX
    assert hosts.pull(asked) == CACHE
    hosts.errors[CACHE] = caused_by(TimeoutError())
    assert type(hosts.pull(asked)) is UnavailableError
    assert not hosts.seen_by(ITSELF)


@pytest.mark.parametrize(
    ("asked", "is_skipped"),
    [
        (TAG, False),
        (LAYER, True),
        (replace(LAYER, authorization=PASSWORD), True),
        (replace(LAYER, authorization=TOKEN), False),
    ],
)
def test_a_dead_cache_is_skipped_for_a_layer_unless_the_clients_token_may_be_its_own(asked, is_skipped):
    hosts = Hosts(error=caused_by(ConnectTimeoutError()))
    assert (hosts.pull(asked) == ITSELF) == is_skipped
    assert bool(hosts.seen_by(ITSELF)) == is_skipped


def test_a_layer_with_the_registrys_token_skips_a_dead_cache():
    asked = replace(LAYER, authorization=TOKEN)
    hosts = Hosts(error=RefusedError(404))
    hosts.pull(asked)
    hosts.errors[CACHE] = caused_by(ConnectTimeoutError())
    assert hosts.pull(asked) == ITSELF


def test_the_host_behind_a_dead_cache_is_tested_without_the_clients_login():
    hosts = Hosts(error=caused_by(ConnectTimeoutError()))
    assert isinstance(hosts.pull(replace(TAG, authorization=TOKEN, is_decisive=True)), NotFoundError)
    assert hosts.seen_by(ITSELF) == [None]


@pytest.mark.parametrize(
    ("cache", "error", "why"),
    [
        (CACHE, caused_by(ssl.SSLError(1, "certificate required")), "certificate required"),
        (CACHE, caused_by(FileNotFoundError("ca.pem")), "ca.pem"),
        (LACKS_FILE, caused_by(ConnectionResetError()), "cannot see client.pem"),
        (LACKS_FILE, RefusedError(496), "cannot see client.pem"),
    ],
)
def test_a_cache_whose_tls_may_work_for_the_runtime_is_left_to_it_and_reported_with_the_cause(cache, error, why):
    hosts = Hosts(cache, error)
    assert type(hosts.pull()) is NotFoundError
    assert why in hosts.bypasses.describe()[0]["what"]


def test_a_cache_that_answers_403_to_everything_is_reported_with_the_certificate_that_the_agent_lacks():
    hosts = Hosts(LACKS_FILE, RefusedError(403), ping=403)
    assert type(hosts.pull()) is NotFoundError
    assert "cannot see client.pem" in hosts.bypasses.describe()[0]["what"]


@pytest.mark.parametrize(
    ("cache", "error"), [(CACHE, caused_by(ConnectionResetError())), (LACKS_FILE, caused_by(ConnectionRefusedError()))]
)
def test_a_cache_whose_connection_fails_for_the_runtime_too_is_skipped(cache, error):
    assert Hosts(cache, error).pull() == ITSELF


@pytest.mark.parametrize(("cache", "is_skipped"), [(CACHE, True), (LACKS_FILE, False)])
def test_a_cache_with_a_certificate_for_another_name_is_skipped_if_the_agent_has_the_runtimes_files(cache, is_skipped):
    mismatch = ssl.SSLCertVerificationError()
    mismatch.verify_code = 62
    assert (Hosts(cache, caused_by(mismatch)).pull() == ITSELF) == is_skipped


def test_the_rule_that_keeps_refused_tags_lets_a_blocked_one_go_on_to_the_registry():
    assert Hosts(error=RefusedError(412), keeps=True).pull() == ITSELF


@pytest.mark.parametrize(
    ("hosts_toml", "asked", "is_asked"),
    [
        ({"problem": "hosts.toml cannot be read"}, TAG, False),
        ({"itself": replace(ITSELF, resolves=False)}, TAG, False),
        ({"itself": replace(ITSELF, resolves=False)}, LAYER, True),
        ({"itself": Endpoint("https://doctor.invalid")}, TAG, False),
    ],
)
def test_the_registry_is_asked_only_if_it_can_exist_and_hosts_toml_allows_the_request(hosts_toml, asked, is_asked):
    hosts = Hosts(None, **hosts_toml)
    hosts.pull(asked)
    assert bool(hosts.asked) == is_asked


def test_one_token_works_for_two_registries_without_caches():
    hosts = Hosts(None)
    for registry in (REGISTRY, "other.test"):
        hosts.pull(replace(TAG, repository=Repository(registry, "app"), authorization=TOKEN))
    assert [authorization for _, authorization in hosts.asked] == [TOKEN, TOKEN]


def test_a_registry_that_challenges_a_client_with_a_caches_token_does_not_count_as_broken():
    asked = replace(TAG, authorization=TOKEN)
    hosts = Hosts(error=CHALLENGE)
    hosts.pull(asked)
    hosts.errors = {CACHE: RefusedError(404), ITSELF: CHALLENGE}
    refusal = hosts.pull(asked)
    assert type(refusal) is LoginMissingError
    assert not refusal.has_challenge
    assert hosts.seen_by(ITSELF) == [None]


def test_a_token_of_another_server_is_not_shown_to_a_cache():
    hosts = Hosts(error=CHALLENGE)
    hosts.logins.issued("token", "https://auth.test/token")
    hosts.pull(replace(TAG, authorization=TOKEN))
    assert hosts.seen_by(CACHE) == [None]


def test_a_mirrors_bytes_are_verified_in_time_to_try_the_next_host():
    hosts = Hosts()
    hosts.pull(replace(DownloadRequest.of(LAYER), hashes=True))
    assert not hosts.last_request.hashes


def test_a_cache_at_its_rate_limit_gets_the_runtimes_pauses():
    hosts = Hosts(error=OverQuotaError("429"))
    assert hosts.pull() == ITSELF
    assert hosts.took_s == pytest.approx(sum(PAUSES_S), abs=0.01)


# What is recorded.


def test_an_unusable_hosts_file_is_reported_until_it_is_corrected():
    hosts = Hosts(None, problem="hosts.toml cannot be read")
    hosts.pull()
    assert hosts.bypasses.hosts(Cause.HOSTS_FILE) == [REGISTRY]
    hosts.registries.replace({}, {})
    hosts.pull()
    assert not hosts.bypasses.describe()


def test_a_cache_that_serves_the_agent_again_is_no_longer_reported():
    hosts = Hosts(error=RefusedError(403))
    hosts.pull()
    assert hosts.bypasses.describe()
    assert (hosts.bypasses.refusing(REPOSITORY), hosts.mirrors.has_served(CACHE)) == ("cache.test", False)
    hosts.errors.clear()
    hosts.pull()
    assert not hosts.bypasses.describe()
    assert (hosts.bypasses.refusing(REPOSITORY), hosts.mirrors.has_served(CACHE)) == ("", True)
    assert hosts.mirrors.served_to_pods == {(CACHE.url, REPOSITORY): False}
    assert hosts.health.failing_s(REGISTRY, Server.REGISTRY) == 0


def test_a_caches_404_ends_its_tls_problem_and_is_remembered_for_the_runtimes_probe():
    hosts = Hosts(error=caused_by(ssl.SSLError(1, "certificate required")))
    hosts.pull()
    hosts.errors[CACHE] = RefusedError(404)
    hosts.pull()
    assert (hosts.bypasses.describe(), hosts.health.mirrors(REGISTRY).status) == ([], 404)


# Caches that drop packets.


@pytest.mark.parametrize(
    ("mirror", "cause"),
    [(OF_RULE, ConnectTimeoutError()), (CACHE, DialTimeoutError())],
    ids=["the runtime does not know it", "the runtime's own limit has passed"],
)
def test_a_dead_mirror_is_skipped_for_a_tag_if_the_runtime_would_not_wait_for_it(mirror, cause):
    assert Hosts(mirror, caused_by(cause)).pull() == ITSELF


def test_a_dead_fallback_behind_a_failing_registry_shows_an_outage():
    hosts = Hosts(None, fallback=CACHE)
    hosts.errors = {ITSELF: UnavailableError(), CACHE: caused_by(ConnectTimeoutError())}
    assert isinstance(hosts.pull(DECISIVE), UnavailableError)


def test_a_dead_cache_before_a_slow_registry_shows_no_outage():
    hosts = Hosts(error=caused_by(ConnectTimeoutError()))
    hosts.errors[ITSELF] = caused_by(TimeoutError())
    assert isinstance(hosts.pull(DECISIVE), NotFoundError)


def test_a_cache_that_seems_dead_is_left_to_the_runtime_as_soon_as_the_registry_answers():
    hosts = Hosts()
    hosts.delay_s = 10
    hosts.sender.seems_dead = lambda _: True
    assert str(hosts.pull(DECISIVE)) == "the cache cache.test does not answer the agent"


@pytest.mark.parametrize(
    ("cache", "delay_s", "registry_s", "seems_dead", "asked"),
    [
        pytest.param(CACHE, 0, 0, [True, True], 0, id="it answers at once"),
        pytest.param(replace(CACHE, dial_timeout_s=20), 10, 0, [True, True], 0, id="the runtime has a limit for it"),
        pytest.param(CACHE, 10, 0, [True, False], 1, id="it connects while the registry is asked"),
        pytest.param(CACHE, 10, 20, [True, True], 1, id="it answers before the registry"),
    ],
)
def test_a_cache_that_seemed_dead_still_decides_the_tag_if(cache, delay_s, registry_s, seems_dead, asked):
    hosts = Hosts(cache)
    hosts.delay_s = delay_s
    hosts.registry_s = registry_s
    answers = iter(seems_dead)
    hosts.sender.seems_dead = lambda _: next(answers)
    assert hosts.pull(DECISIVE) == cache
    assert len(hosts.seen_by(ITSELF)) == asked
