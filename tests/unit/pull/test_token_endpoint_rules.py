"""Which challenge a client gets, and who answers its token request. The servers are fakes."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import urlencode, urlsplit

import pytest
from starlette.datastructures import Headers

from gossip import ClusterSecret
from mirror.core.errors import UnavailableError
from mirror.core.http_server.asgi_extensions import REASON
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.pull.access.clients import OWN_REALM
from mirror.pull.policy import Policy, Refused, RegistryPolicy
from mirror.pull.token_answers import REDIRECT_AFTER_S
from mirror.pull.token_endpoint import TokenEndpoint
from mirror.upstream.challenge import NO_LOGIN, Challenge, basic_header
from mirror.upstream.destination_policy import DestinationPolicy
from mirror.upstream.prefetch_logins import USERNAME
from mirror.upstream.token_request import TokenRequest
from tests.support.simulated_time import run

REALM = "https://auth.test/token"
SCOPE = "repository:app:pull"
BEARER = ("www-authenticate", f'Bearer realm="{REALM}",scope="{SCOPE}"')
BASIC = ("www-authenticate", 'Basic realm="registry"')
NEGOTIATE = ("www-authenticate", "Negotiate")
LOGIN = basic_header("ann", "secret")
STAND_IN = basic_header("stand-in", "for ann")

ANONYMOUS = {}
GET = {"headers": [("authorization", LOGIN)]}
POST = {"form": {"username": "ann", "password": "secret"}}
FIRST_TRY = {"form": POST["form"] | {"client_id": "containerd-client"}}
"""A POST that its client repeats as a GET."""
IDENTITY = {"form": {"refresh_token": "identity"}}
TICKET = {"form": {"username": USERNAME, "password": "ticket"}}
DOWN = UnavailableError("down")
SLOW_S = REDIRECT_AFTER_S + 1


class Agent:
    """The relay in front of a port that refuses every request with the headers in `refusal`.

    The token server answers with `status`. If they are set, it answers with `anonymous` to a request without a login,
    and with `post` to a POST. `requests` are those that it got, and `seen` has the Authorization header that last
    reached the port.
    """

    def __init__(self, *, keeps=False, has_ca=False, prefetches=False, secret=None, itself=""):
        self.refusal = [BEARER]
        self.status = 200
        self.anonymous = None
        self.delay_s = 0
        self.failing_s = None
        self.has_cache = False
        self.probe_failure = None
        self.post = None
        self.requests = []
        self.seen = None
        self.is_private = False
        self.has_cover = True
        self.is_internal = False
        self.has_policy = False
        self.scheme = "http"
        upstream = SimpleNamespace(
            tokens=SimpleNamespace(
                pass_on=self._issue, needs_tls_settings=lambda *_: has_ca, is_internal=lambda *_: self.is_internal
            ),
            prefetch_logins=SimpleNamespace(expects=lambda *_: prefetches),
            condition=SimpleNamespace(failing_s=lambda *_: self.failing_s),
            prober=SimpleNamespace(probe=lambda *_: asyncio.sleep(0, self.probe_failure)),
            has_mirrors=lambda _: self.has_cache,
            destinations=DestinationPolicy(lambda: self.has_policy),
        )
        rules = {"refused": Refused.KEEP} if keeps else {}
        policy = Policy({"registry.test": RegistryPolicy(**rules)})
        self.private = Mock(guards=lambda _: self.is_private, has_cover=lambda _: self.has_cover, fetch=self._fetch)
        self.private.stand_in.return_value = STAND_IN
        self._app = TokenEndpoint(secret, upstream, lambda: policy, self.private).in_front_of(self._refuse, itself)

    @property
    def logins(self):
        return [each.login for each in self.requests]

    async def pull(self, *headers, query="ns=registry.test"):
        """Return the headers of the refusal."""
        return (await self.send(f"/v2/app/manifests/v1?{query}", headers)).headers

    async def token_url(self):
        return Challenge.find(await self.pull()).url

    async def log_in(self, url, client):
        """Return the login that the client's token stands for, "redirect", or the status of an error."""
        response = await self.send(url, **client)
        if response.status == 307:
            assert dict(response.headers)["location"].startswith(REALM)
            return "redirect"
        if response.status != 200:
            return response.status
        await self.pull(("authorization", f"Bearer {json.loads(response.body)['token']}"))
        return self.seen

    async def send(self, url, headers=(), form=None, method="GET"):
        parts = urlsplit(url)
        scope = {
            "type": "http",
            "scheme": self.scheme,
            "method": "POST" if form else method,
            "path": parts.path,
            "query_string": parts.query.encode(),
            "headers": encoded([("host", "agent.test"), *headers]),
        }
        request = {"type": "http.request", "body": urlencode(form or {}).encode()}
        sent = asyncio.Queue()
        await self._app(scope, lambda: asyncio.sleep(0, request), sent.put)
        start = sent.get_nowait()
        headers = Headers(raw=start["headers"]).items()
        body = sent.get_nowait()["body"]
        return SimpleNamespace(status=start["status"], reason=start.get(REASON), headers=headers, body=body)

    async def _refuse(self, scope, _receive, send):
        self.seen = Headers(scope=scope).get("authorization")
        await send({"type": "http.response.start", "status": 401, "headers": encoded(self.refusal)})
        await send({"type": "http.response.body", "body": b""})

    async def _fetch(self, repository, request, *, is_download):
        self.is_download = is_download
        return await self._issue(repository.registry, request)

    async def _issue(self, _registry, request):
        self.requests.append(request)
        await asyncio.sleep(self.delay_s)
        status = self.anonymous if self.anonymous and not request.login else self.status
        if self.post and request.method == "POST":
            status = self.post
        if status is DOWN:
            raise DOWN
        return status, {"token": "issued"} if status == 200 else {}


ISSUED = "Bearer issued"
KEEPS = {"keeps": True}
HAS_CA = {"has_ca": True}
PREFETCHES = {"prefetches": True}


def encoded(headers):
    return [(name.encode(), value.encode()) for name, value in headers]


def log_in(agent, *clients):
    """Return what each client gets from the agent's realm."""

    async def scene():
        url = await agent.token_url()
        return [await agent.log_in(url, client) for client in clients]

    return run(scene())


@pytest.mark.parametrize(
    ("setup", "refusal"),
    [
        ({}, [BEARER]),
        ({}, [BASIC]),
        (HAS_CA, [BASIC]),
        (PREFETCHES, [BASIC]),
        (KEEPS, [NEGOTIATE]),
        (KEEPS, [("content-type", "application/json")]),
        (KEEPS, [("server", "BasicHTTP")]),
    ],
)
def test_a_refusal_is_unchanged_if_the_client_needs_no_token_from_the_agent(setup, refusal):
    agent = Agent(**setup)
    agent.refusal = refusal
    assert run(agent.pull()) == refusal


@pytest.mark.parametrize(
    ("setup", "refusal", "rest", "token"),
    [
        (HAS_CA, [BEARER], [], ISSUED),
        (HAS_CA, [BASIC, BEARER], [BASIC], ISSUED),
        (PREFETCHES, [BASIC, BEARER], [], ISSUED),
        (KEEPS, [BASIC, BEARER], [], ISSUED),
        (KEEPS, [BASIC], [], LOGIN),
        (KEEPS, [BASIC, ("vary", "X-Bearer")], [("vary", "X-Bearer")], LOGIN),
    ],
)
def test_a_client_that_needs_the_agent_logs_in_there(setup, refusal, rest, token):
    agent = Agent(**setup)
    agent.refusal = refusal
    challenge, *others = run(agent.pull())
    assert urlsplit(Challenge.find([challenge]).realm).hostname == "agent.test"
    assert others == rest
    assert log_in(agent, GET) == [token]


CONTAINERD = ("user-agent", "containerd/v2.4.4")


@pytest.mark.parametrize(
    ("client", "is_internal", "host"),
    [(CONTAINERD, True, "agent.test"), (CONTAINERD, False, "auth.test"), (("user-agent", "skopeo"), True, "auth.test")],
)
def test_containerd_gets_the_token_of_an_internal_registry_from_the_agent(client, is_internal, host):
    agent = Agent()
    agent.is_internal = is_internal
    assert urlsplit(Challenge.find(run(agent.pull(client))).realm).hostname == host


@pytest.mark.parametrize(
    ("client", "is_private", "status", "expected", "next_host"),
    [
        (ANONYMOUS, False, 200, ISSUED, "agent.test"),
        (ANONYMOUS, False, 401, "redirect", "agent.test"),
        (ANONYMOUS, False, 500, "redirect", "agent.test"),
        (ANONYMOUS, False, DOWN, "redirect", "auth.test"),
        (ANONYMOUS, True, 401, 401, "agent.test"),
        (POST, False, 200, ISSUED, "agent.test"),
        (POST, False, 401, 401, "agent.test"),
    ],
)
def test_containerd_may_try_an_internal_token_server_that_fails_the_agent(
    client, is_private, status, expected, next_host
):
    async def scene():
        agent = Agent()
        agent.is_internal, agent.is_private, agent.status = True, is_private, status
        url = Challenge.find(await agent.pull(CONTAINERD)).url
        assert await agent.log_in(url, client | {"headers": [CONTAINERD]}) == expected
        assert urlsplit(Challenge.find(await agent.pull(CONTAINERD)).realm).hostname == next_host

    run(scene())


@pytest.mark.parametrize(
    ("is_internal", "failing_s", "expected"), [(True, 0, ISSUED), (True, None, "redirect"), (False, 0, "redirect")]
)
def test_the_agent_waits_for_a_slow_internal_token_server_that_it_reaches(is_internal, failing_s, expected):
    agent = Agent(**PREFETCHES)
    agent.is_internal, agent.failing_s, agent.delay_s = is_internal, failing_s, SLOW_S
    assert log_in(agent, POST) == [expected]


@pytest.mark.parametrize(
    ("client", "scheme", "has_policy", "host"),
    [
        (CONTAINERD, "http", True, "agent.test"),
        (CONTAINERD, "https", True, "auth.test"),
        (CONTAINERD, "http", False, "auth.test"),
        (("user-agent", "skopeo"), "http", True, "auth.test"),
    ],
)
def test_a_containerd_with_a_destination_policy_learns_no_token_server_without_tls(client, scheme, has_policy, host):
    agent = Agent()
    agent.scheme, agent.has_policy = scheme, has_policy
    assert urlsplit(Challenge.find(run(agent.pull(client))).realm).hostname == host


@pytest.mark.parametrize(
    ("client", "status", "expected"),
    [(ANONYMOUS, 200, ISSUED), (ANONYMOUS, DOWN, 503), (POST, 405, 405), (IDENTITY, 200, ISSUED)],
)
def test_such_a_containerd_is_not_redirected_to_a_token_server_either(client, status, expected):
    agent = Agent()
    agent.has_policy, agent.status = True, status
    assert log_in(agent, client | {"headers": [CONTAINERD]}) == [expected]


@pytest.mark.parametrize(
    ("setup", "is_private", "asked", "tested"), [({}, False, 1, 1), ({}, True, 2, 0), (KEEPS, False, 2, 0)]
)
def test_it_waits_again_for_a_failed_token_server_only_if_the_agent_could_stand_in(setup, is_private, asked, tested):
    agent = Agent(**setup)
    agent.has_policy, agent.status, agent.is_private = True, DOWN, is_private
    client = {"headers": [CONTAINERD]}
    assert log_in(agent, client, client) == [503, 503]
    assert (len(agent.logins), agent.private.test_again.call_count) == (asked, tested)


def test_any_other_client_is_still_sent_to_a_token_server_that_has_failed_the_agent():
    agent = Agent(**PREFETCHES)
    agent.status = DOWN
    assert log_in(agent, POST, POST) == ["redirect"] * 2


def test_the_agents_own_client_gets_the_registrys_challenge():
    assert run(Agent(**KEEPS).pull(("user-agent", OWN_CLIENT))) == [BEARER]


def test_the_port_of_one_registry_needs_no_name_in_the_request():
    headers = run(Agent(itself="registry.test", **KEEPS).pull(query=""))
    assert urlsplit(Challenge.find(headers).realm).hostname == "agent.test"


def test_a_client_learns_that_its_token_has_expired():
    agent = Agent(**HAS_CA)
    agent.refusal = [("www-authenticate", f'{BEARER[1]},error="invalid_token"')]
    assert 'error="invalid_token"' in dict(run(agent.pull()))["www-authenticate"]


def test_only_an_agent_of_the_same_cluster_accepts_a_realm():
    secret = ClusterSecret(b"s" * 32)
    url = run(Agent(secret=secret, **HAS_CA).token_url())
    assert run(Agent(secret=secret, **HAS_CA).log_in(url, GET)) == ISSUED
    assert run(Agent(secret=ClusterSecret(b"o" * 32), **HAS_CA).log_in(url, GET)) == 404


@pytest.mark.parametrize(("realm", "start"), [(REALM, f"{REALM}?scope="), (f"{REALM}?a=b", f"{REALM}?a=b&scope=")])
def test_the_token_server_gets_the_scope_and_the_parameters_of_its_realm(realm, start):
    agent = Agent(**HAS_CA)
    agent.refusal = [("www-authenticate", BEARER[1].replace(REALM, realm))]
    log_in(agent, GET)
    assert [each.url for each in agent.requests] == [f"{start}repository%3Aapp%3Apull"]


@pytest.mark.parametrize(
    ("client", "expected"),
    [
        (POST, LOGIN),
        (ANONYMOUS, NO_LOGIN),
        (IDENTITY, NO_LOGIN),
        ({"headers": [("authorization", "Bearer a")]}, NO_LOGIN),
    ],
)
def test_with_keep_every_client_of_a_basic_registry_gets_a_token_that_carries_only_a_password(client, expected):
    agent = Agent(**KEEPS)
    agent.refusal = [BASIC]
    assert log_in(agent, client) == [expected]
    assert agent.logins == []


@pytest.mark.parametrize(
    ("setup", "client", "expected", "logins"),
    [
        (PREFETCHES, TICKET, basic_header(USERNAME, "ticket"), []),
        (PREFETCHES, ANONYMOUS, "redirect", []),
        (PREFETCHES, POST, ISSUED, [LOGIN]),
        (KEEPS, IDENTITY, ISSUED, [basic_header("", "identity")]),
        (KEEPS, ANONYMOUS, ISSUED, [None]),
        (HAS_CA, ANONYMOUS, ISSUED, [None]),
    ],
)
def test_the_agent_asks_the_token_server_only_for_a_client_that_needs_it(setup, client, expected, logins):
    agent = Agent(**setup)
    assert log_in(agent, client) == [expected]
    assert agent.logins == logins


@pytest.mark.parametrize(
    ("setup", "client", "status", "expected"),
    [
        (PREFETCHES, POST, DOWN, "redirect"),
        (PREFETCHES, POST, 403, "redirect"),
        (PREFETCHES, POST, 405, 405),
        (PREFETCHES, POST, 401, 401),
        (PREFETCHES, POST, 500, 500),
        (PREFETCHES, GET, DOWN, 503),
        (PREFETCHES, GET, 405, 405),
        (PREFETCHES, GET, 204, 502),
        (HAS_CA, POST, DOWN, 503),
        (KEEPS, POST, 403, NO_LOGIN),
        (KEEPS, POST, 500, 500),
    ],
)
def test_a_client_that_can_follow_is_redirected_after_a_failure_that_may_be_the_agents(setup, client, status, expected):
    agent = Agent(**setup)
    agent.status = status
    assert log_in(agent, client) == [expected]


@pytest.mark.parametrize(
    ("setup", "client", "expected"), [(PREFETCHES, POST, "redirect"), (PREFETCHES, GET, ISSUED), (KEEPS, POST, ISSUED)]
)
def test_the_agent_waits_for_a_slow_token_server_with_keep_or_if_the_client_cannot_follow(setup, client, expected):
    agent = Agent(**setup)
    agent.delay_s = SLOW_S
    assert log_in(agent, client) == [expected]


def test_clients_go_straight_to_a_token_server_that_failed_the_agent_until_it_answers_again():
    async def scene():
        agent = Agent(**KEEPS)
        url = await agent.token_url()
        agent.status = DOWN
        assert await agent.log_in(url, POST) == "redirect"
        agent.status = 200
        assert await agent.log_in(url, POST) == "redirect"
        assert await agent.log_in(url, GET) == ISSUED, "this client would lose its header"
        agent.failing_s = 0
        assert await agent.log_in(url, POST) == ISSUED

    run(scene())


@pytest.mark.parametrize(("client", "status", "requests"), [(GET, 401, 1), (GET, 500, 2), (ANONYMOUS, 401, 2)])
def test_only_a_refused_password_is_not_sent_again(client, status, requests):
    agent = Agent(**HAS_CA)
    agent.status = status
    assert log_in(agent, client, client) == [status, status]
    assert len(agent.logins) == requests


@pytest.mark.parametrize(
    ("status", "anonymous", "has_cache", "probe_failure", "expected"),
    [
        (401, 200, False, None, 401),
        (401, 200, True, DOWN, 401),
        (401, 200, False, DOWN, NO_LOGIN),
        (401, 401, False, None, NO_LOGIN),
        (429, 200, False, None, NO_LOGIN),
    ],
)
def test_with_keep_only_a_working_registrys_refusal_of_a_password_fails_the_pull(
    status, anonymous, has_cache, probe_failure, expected
):
    agent = Agent(**KEEPS)
    agent.status = status
    agent.anonymous = anonymous
    agent.has_cache = has_cache
    agent.probe_failure = probe_failure
    assert log_in(agent, GET) == [expected]


def test_with_keep_a_refused_anonymous_client_gets_a_token_after_one_request():
    agent = Agent(**KEEPS)
    agent.status = 401
    assert log_in(agent, ANONYMOUS) == [NO_LOGIN]
    assert agent.logins == [None]


def test_with_keep_an_anonymous_token_does_not_count_as_the_pods_next_secret():
    async def scene():
        agent = Agent(**KEEPS)
        agent.status = 401
        agent.anonymous = 200
        url = await agent.token_url()
        assert await agent.log_in(url, GET) == 401
        await asyncio.sleep(10)
        assert await agent.log_in(url, ANONYMOUS) == ISSUED
        assert await agent.log_in(url, GET) == NO_LOGIN

    run(scene())


@pytest.mark.parametrize(("status", "code"), [(403, "DENIED"), (500, "UNAVAILABLE")])
def test_an_error_says_whether_the_token_server_refused_or_failed(status, code):
    agent = Agent(**HAS_CA)
    agent.status = status
    response = run(agent.send(run(agent.token_url())))
    assert json.loads(response.body)["errors"][0]["code"] == code


def test_with_keep_a_pod_whose_next_secret_has_worked_gets_the_refusal_of_the_first_again():
    async def scene():
        agent = Agent(**KEEPS)
        agent.anonymous = 200
        url = await agent.token_url()
        for _ in range(2):
            agent.status = 401
            assert await agent.log_in(url, GET) == 401
            await asyncio.sleep(1)
            agent.status = 200
            assert await agent.log_in(url, {"form": {"username": "bob", "password": "right"}}) == ISSUED
            await asyncio.sleep(10)

    run(scene())


def test_the_token_server_gets_the_clients_method_fields_and_user_agent():
    agent = Agent(**HAS_CA)
    form = FIRST_TRY["form"] | {"service": "registry", "scope": "one two"}
    run(agent.send(run(agent.token_url()).partition("?")[0], [CONTAINERD], form))
    assert agent.requests == [TokenRequest(REALM, (), tuple(form.items()), None, CONTAINERD[1])]


@pytest.mark.parametrize("setup", [PREFETCHES, KEEPS])
@pytest.mark.parametrize("post", [400, 401, 404, 405])
def test_a_server_that_accepts_only_a_get_is_sent_one_post(setup, post):
    agent = Agent(**setup)
    agent.post = post
    other = {"form": FIRST_TRY["form"] | {"username": "bob"}}
    assert log_in(agent, FIRST_TRY, GET, FIRST_TRY, GET, other) == [post, ISSUED, post, ISSUED, post]
    assert [each.method for each in agent.requests] == ["POST", "GET", "GET"]


def test_a_client_that_would_fall_back_is_still_redirected_to_a_server_that_fails_the_agent():
    async def scene():
        agent = private_agent(has_cover=True)
        agent.post = 404
        url = await agent.token_url()
        assert [await agent.log_in(url, each) for each in (FIRST_TRY, GET)] == [404, ISSUED]
        agent.post = agent.status = DOWN
        assert [await agent.log_in(url, each) for each in (GET, FIRST_TRY)] == [503, "redirect"]

    run(scene())


@pytest.mark.parametrize(("status", "cause"), [(401, "answered 401"), (DOWN, "down")])
def test_the_status_line_of_a_failure_names_the_token_server(status, cause):
    agent = Agent(**HAS_CA)
    agent.status = status
    agent.refusal = [("www-authenticate", 'Bearer realm="https://me:hidden@auth.test/token"')]
    reason = run(agent.send(run(agent.token_url()), **GET)).reason
    assert ("auth.test" in reason, cause in reason, "hidden" in reason) == (True, True, False)


# Private repositories.


def private_agent(*, has_cover):
    agent = Agent()
    agent.is_private = True
    agent.has_cover = has_cover
    return agent


@pytest.mark.parametrize(
    ("method", "reference", "is_download"),
    [("GET", "sha256:" + "0" * 64, True), ("HEAD", "sha256:" + "0" * 64, False), ("GET", "v1", False)],
)
def test_a_login_continues_a_pull_only_after_the_challenge_of_a_download(method, reference, is_download):
    agent = private_agent(has_cover=False)
    refusal = run(agent.send(f"/v2/app/manifests/{reference}?ns=registry.test", method=method))
    assert run(agent.log_in(Challenge.find(refusal.headers).url, GET)) == ISSUED
    assert agent.is_download == is_download


def test_a_challenge_that_names_no_repository_is_unchanged():
    assert run(private_agent(has_cover=True).send("/v2/?ns=registry.test")).headers == [BEARER]


@pytest.mark.parametrize("client", [POST, IDENTITY])
def test_the_agents_own_challenge_is_always_answered_with_a_stand_in(client):
    agent = Agent()
    agent.refusal = [("www-authenticate", f'Bearer realm="{OWN_REALM}"')]
    assert (log_in(agent, client), agent.logins) == ([STAND_IN], [])


@pytest.mark.parametrize(
    ("client", "has_cover", "expected"),
    [(POST, False, ISSUED), (ANONYMOUS, True, ISSUED), (ANONYMOUS, False, "redirect")],
)
def test_the_agent_waits_for_a_slow_token_server_if_the_answer_can_change_a_grant(client, has_cover, expected):
    agent = private_agent(has_cover=has_cover)
    agent.delay_s = SLOW_S
    assert log_in(agent, client) == [expected]


@pytest.mark.parametrize(("is_private", "has_cover"), [(True, False), (True, True), (False, False)])
def test_logins_bypass_the_agent_at_a_server_that_failed_it_unless_grants_could_cover_that(is_private, has_cover):
    async def scene():
        agent = private_agent(has_cover=has_cover)
        agent.status = DOWN
        await agent.log_in(await agent.token_url(), POST)
        assert not agent.private.test_again.called
        agent.is_private = is_private
        assert (await agent.pull() == [BEARER]) == (not has_cover)
        assert agent.private.test_again.called == (is_private and not has_cover)

    run(scene())


def test_a_basic_challenge_is_answered_although_its_rule_has_just_been_removed():
    async def scene():
        secret = ClusterSecret(b"s" * 32)
        before = Agent(keeps=True, secret=secret)
        before.refusal = [BASIC]
        return await Agent(secret=secret).log_in(await before.token_url(), ANONYMOUS)

    assert run(scene()) == NO_LOGIN
