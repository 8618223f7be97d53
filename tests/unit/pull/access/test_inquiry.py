"""`Inquiry` alone: what it asks after a refusal, and what it concludes. The test plays the hosts."""

import asyncio
import base64
import json
from dataclasses import dataclass, replace
from unittest.mock import AsyncMock

import pytest

from mirror.core.errors import RefusedError
from mirror.core.oci import Tag
from mirror.pull.access.inquiry import Inquiry
from mirror.pull.access.proof import Asker, Evidence, Fact, Proof, Scope
from mirror.upstream.accounts import UNKNOWN_LOGIN
from mirror.upstream.token_request import TokenRequest
from tests.unit.pull.access.one_node import ANN, APP, CHALLENGE, DOWN, MANIFEST

pytestmark = pytest.mark.simulated_time

NOTHING, _, DENIED, _, DELETED = map(Proof, Fact)
SUSPENDED = Proof(Fact.DENIED, Scope.REGISTRY)
ANNS = replace(MANIFEST, authorization=ANN)
MISSING = Evidence(asker=Asker.PASSWORD, status=404, has_grant=True, is_linked=True)
FORBIDDEN = replace(MISSING, status=403)
LOGIN = TokenRequest("https://auth.test/token", (("service", "corp"), ("scope", "repository:red/app:pull")), None, ANN)
CLAIMS = json.dumps({"access": [{"name": APP.name, "actions": ["pull"]}]}).encode()
MAY_PULL = f"Bearer e30.{base64.urlsafe_b64encode(CLAIMS).decode()}.signature"


@dataclass(eq=False)
class Host:
    """`tags` has the status of each listed tag, or is the error for the list. `greeting` is the answer for `/v2/`."""

    tags: object = (404,)
    greeting: object = 401
    has_served: bool = True
    resolves: bool = True
    gets_login: bool = True


class Hosts:
    """An `Upstream` with this route. `logins` has the token server's status for each Authorization header."""

    def __init__(self, *hosts, logins=None):
        self.hosts = hosts
        self.logins = logins
        self.sent = []
        self.tokens = self

    def route(self, _request):
        return self.hosts

    def has_served(self, host):
        return host.has_served

    async def ask_hosts(self, request, ask):
        for host in self.hosts:
            try:
                return await ask(host, request if host.gets_login else replace(request, authorization=None))
            except RefusedError as refusal:
                if refusal.has_challenge or host is self.hosts[-1]:
                    raise
        raise DOWN

    async def greet_at(self, host, _request):
        return answer(host.greeting)

    async def tags_at(self, host, _request):
        return [Tag(str(status)) for status in answer(host.tags)]

    async def head_at(self, _host, request):
        status = int(str(request.reference))
        return None if status == 200 else RefusedError(status)

    async def pass_on(self, _registry, request):
        self.sent.append(request)
        return answer(self.logins[request.authorization]), {}

    async def check_login(self, _registry, host, _challenge, login):
        self.sent.append(host)
        return answer(self.logins[login])


def answer(value):
    if isinstance(value, Exception):
        raise value
    return value


@pytest.mark.parametrize(
    ("hosts", "refused_by", "proof"),
    [
        pytest.param([Host()], None, DENIED, id="the registry greets the node"),
        pytest.param([Host(greeting=403, has_served=False)], None, NOTHING, id="it bans the node"),
        pytest.param([Host(greeting=DOWN), Host(greeting=403)], None, NOTHING, id="also behind a failed cache"),
        pytest.param([Host(greeting=403), Host()], None, NOTHING, id="a cache bans the node"),
        pytest.param([Host(greeting=403, has_served=False), Host()], None, DENIED, id="a cache has always done so"),
        pytest.param([Host(greeting=403), Host()], 1, DENIED, id="another host has refused the request"),
    ],
)
async def test_a_403_ends_no_grant_if_a_host_bans_the_node(hosts, refused_by, proof):
    host = None if refused_by is None else hosts[refused_by]
    assert await Inquiry(Hosts(*hosts), ANNS, host=host).conclude(FORBIDDEN) == proof


@pytest.mark.parametrize(
    ("stranger", "wrong_password", "has_grant", "proof"),
    [(403, 403, True, NOTHING), (403, 401, True, DENIED), (200, 403, True, DENIED), (403, 403, False, DENIED)],
)
async def test_a_token_server_bans_the_node_only_if_it_forbids_all_logins(stranger, wrong_password, has_grant, proof):
    upstream = Hosts(Host(), logins={None: stranger, UNKNOWN_LOGIN: wrong_password})
    seen = Evidence(asker=Asker.CHECK, status=403, has_grant=has_grant, at_token_server=True)
    assert await Inquiry(upstream, MANIFEST, token_request=LOGIN).conclude(seen) == proof


@pytest.mark.parametrize(("status", "proof"), [(401, SUSPENDED), (200, DENIED), (DOWN, DENIED)])
@pytest.mark.parametrize("refused", [LOGIN, None])
async def test_a_password_is_suspended_only_if_a_login_without_a_repository_gets_401(refused, status, proof):
    host = Host()
    upstream = Hosts(host, logins={ANN: status})
    seen = Evidence(asker=Asker.PASSWORD, status=401, has_any_grant=True)
    assert await Inquiry(upstream, ANNS, token_request=refused).conclude(seen) == proof
    assert upstream.sent == [replace(LOGIN, query=(("service", "corp"),)) if refused else host]


@pytest.mark.parametrize(
    ("header", "refused", "hosts"),
    [
        pytest.param(ANN, replace(LOGIN, form=(("refresh_token", "secret"),)), 1, id="an identity token"),
        pytest.param("Bearer anns", None, 1, id="a token"),
        pytest.param(ANN, None, 2, id="the password may be for another host"),
    ],
)
async def test_no_login_is_tried_unless_the_password_and_its_server_are_known(header, refused, hosts):
    upstream = Hosts(*[Host()] * hosts)
    seen = Evidence(asker=Asker.PASSWORD, status=401, has_any_grant=True)
    proof = await Inquiry(upstream, replace(MANIFEST, authorization=header), token_request=refused).conclude(seen)
    assert (proof, upstream.sent) == (DENIED, [])


ONE_HOST = {
    "another image is served": (Host((404, 200)), ANN, DELETED),
    "another image is blocked": (Host((412,)), ANN, DELETED),
    "all images are hidden": (Host((404, 404)), ANN, DENIED),
    "the storage is lost": (Host((404, 404)), MAY_PULL, DELETED),
    "an image is forbidden despite the claims": (Host((404, 403)), MAY_PULL, DENIED),
    "no tag is left": (Host(()), ANN, DELETED),
    "the host may not resolve tags": (Host(resolves=False), ANN, DELETED),
    "the list is hidden": (Host(RefusedError(404)), ANN, DENIED),
    "the list is forbidden": (Host(RefusedError(403)), ANN, NOTHING),
    "the list fails": (Host(DOWN), ANN, NOTHING),
    "a client without a login gets an image": (Host((200,)), None, DELETED),
}


@pytest.mark.parametrize(("host", "header", "proof"), ONE_HOST.values(), ids=ONE_HOST)
@pytest.mark.parametrize("is_host_known", [False, True])
async def test_the_other_images_tell_a_deleted_image_from_a_hidden_one(is_host_known, host, header, proof):
    request = replace(MANIFEST, authorization=header)
    inquiry = Inquiry(Hosts(Host((200,))), request, host=host) if is_host_known else Inquiry(Hosts(host), request)
    assert await inquiry.conclude(MISSING) == proof


ROUTES = {
    "a cache serves an image": ([Host((200,)), Host()], DELETED),
    "a cache has no image": ([Host(()), Host()], DELETED),
    "a cache has no lists": ([Host(RefusedError(404)), Host((200,))], DELETED),
    "a cache lacks the images": ([Host(), Host((200,))], DELETED),
    "only a cache hides the list": ([Host(RefusedError(404)), Host(DOWN)], NOTHING),
    "only a cache hides the images": ([Host(), Host(DOWN)], NOTHING),
    "a cache wants a login": ([Host(CHALLENGE), Host()], NOTHING),
    "the registry has not seen the password": ([Host(), Host(gets_login=False)], NOTHING),
}


@pytest.mark.parametrize(("hosts", "proof"), ROUTES.values(), ids=ROUTES)
async def test_any_host_can_keep_a_grant_but_only_the_last_one_can_end_it(hosts, proof):
    assert await Inquiry(Hosts(*hosts), ANNS).conclude(MISSING) == proof


@pytest.mark.parametrize(("is_public", "proof"), [(False, DELETED), (True, NOTHING), (DOWN, NOTHING)])
async def test_a_new_client_gets_a_deleted_image_only_if_it_gets_another_private_one(is_public, proof):
    check = AsyncMock(side_effect=[is_public])
    inquiry = Inquiry(Hosts(Host(()), Host((404, 200))), ANNS, check)
    assert await inquiry.conclude(replace(MISSING, has_grant=False)) == proof
    check.assert_awaited_once_with(replace(ANNS, reference=Tag("200")))


async def test_a_question_that_hangs_counts_as_unanswered():
    upstream = Hosts(Host())
    upstream.tags_at = lambda _host, _request: asyncio.Future()
    assert await Inquiry(upstream, ANNS).conclude(MISSING) == NOTHING
