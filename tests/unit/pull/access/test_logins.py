"""What a client of a private repository gets for its password: a token, a stand-in or an error. Time is simulated."""

import asyncio
import base64
from dataclasses import replace

import pytest

from mirror.core.errors import SourceError
from mirror.core.registry_state import RegistryState
from mirror.pull.access.clients import Shown
from mirror.pull.access.logins import PrivateLogins, StandInError
from mirror.pull.outages.detection import as_unanswered
from mirror.upstream.challenge import Challenge
from mirror.upstream.token_request import TokenRequest
from tests.unit.pull.access.one_node import ANN, APP, DOWN, HEADERS, MANIFEST, OneNode
from tests.unit.pull.outages.certificate_errors import caused_by

pytestmark = pytest.mark.simulated_time

STAND_IN = "stand-in"


class TokenServer:
    """Answers with `status`, or raises it."""

    def __init__(self, state="private", status=200):
        self.status = status
        self.requests = 0
        self.node = OneNode(state)
        self.logins = PrivateLogins(self.node.access, self, self.node.outages)

    async def pass_on(self, _registry, _request):
        self.requests += 1
        await asyncio.sleep(0.01)
        if isinstance(self.status, Exception):
            raise self.status
        return self.status, {"token": f"token {self.requests}"} if self.status == 200 else {}

    async def try_token(self, registry, _challenge):
        await self.pass_on(registry, None)

    async def fetch(self, login=ANN, *, form=None, is_download=False):
        """Return the token, `STAND_IN`, the status or the error."""
        request = TokenRequest("https://auth.test/token", (), form, None if form else login)
        try:
            status, token = await self.logins.fetch(APP, request, is_download=is_download)
        except StandInError as error:
            self.header = error.header
            return STAND_IN
        except SourceError as error:
            return error
        return token.get("token", status)

    async def admit_stand_in(self):
        await self.node.access.admit(replace(MANIFEST, authorization=self.header), is_download=False)


@pytest.mark.parametrize(("state", "is_guarded"), [("public", False), ("unknown", True)])
async def test_the_agent_needs_the_passwords_of_a_repository_that_is_not_known_to_be_open(state, is_guarded):
    assert TokenServer(state).logins.guards(APP) == is_guarded


async def test_a_token_is_known_as_its_passwords():
    server = TokenServer()
    client = server.node.clients.of(replace(MANIFEST, authorization=f"Bearer {await server.fetch()}"))
    assert (client.shown, client.hashes) == (Shown.PASSWORD, server.node.clients.of_login(APP.registry, ANN).hashes)


async def test_an_identity_token_counts_as_a_password():
    server = TokenServer()
    token = await server.fetch(form=(("refresh_token", "identity"),))
    assert server.node.clients.of(replace(MANIFEST, authorization=f"Bearer {token}")).shown is Shown.PASSWORD


async def test_a_pulls_first_token_serves_its_downloads_once_and_only_for_the_same_password():
    server = TokenServer()
    assert [await server.fetch(), await server.fetch()] == ["token 1", "token 2"]
    assert await server.fetch(HEADERS["stranger"], is_download=True) == "token 3"
    assert await server.fetch(None, is_download=True) == "token 4"
    assert [await server.fetch(is_download=True) for _ in range(3)] == ["token 2", "token 5", "token 6"]


@pytest.mark.parametrize(("status", "stays"), [(401, False), (403, False), (400, True), (501, True)])
async def test_a_refused_password_loses_its_grant_and_its_last_token(status, stays):
    server = TokenServer()
    await server.fetch()
    server.status = status
    assert await server.fetch() == status
    assert server.node.last("ann") == stays
    assert await server.fetch(is_download=True) == ("token 1" if stays else status)


def anns_form(client_id):
    username, _, password = base64.b64decode(ANN[6:]).decode().partition(":")
    return ("username", username), ("password", password), ("client_id", client_id)


@pytest.mark.parametrize(
    ("client_id", "status", "stays"),
    [("containerd-client", 401, True), ("containerd-client", 403, False), ("oras", 401, False)],
)
async def test_a_rejected_post_refuses_a_password_only_if_no_get_follows(client_id, status, stays):
    server = TokenServer(status=status)
    assert await server.fetch(form=anns_form(client_id)) == status
    assert server.node.last("ann") == stays


async def test_the_token_of_a_get_serves_the_post_of_the_same_pulls_downloads():
    server = TokenServer()
    assert await server.fetch() == await server.fetch(form=anns_form("containerd-client"), is_download=True)


async def test_the_refusal_of_an_anonymous_token_ends_no_pull():
    server = TokenServer(status=401)
    server.node.is_job = True
    await server.node.access.admit_as_before(MANIFEST, as_unanswered("down", kept=True), DOWN)
    await server.fetch(None)
    assert await server.node.passes_unasked("unchallenged")


@pytest.mark.parametrize(
    ("status", "state"), [(DOWN, RegistryState.DOWN), (503, RegistryState.DOWN), (429, RegistryState.RATE_LIMITED)]
)
async def test_in_an_outage_the_client_gets_a_stand_in_that_need_not_wait_again(status, state):
    server = TokenServer(status=status)
    assert await server.fetch() == STAND_IN
    assert server.node.outages.condition.status(APP.registry).state is state
    await server.admit_stand_in()
    assert not server.node.asked


async def test_a_token_server_that_is_slow_or_has_no_grants_behind_it_gives_no_stand_in():
    slow = caused_by(TimeoutError())
    assert str(await TokenServer(status=slow).fetch()) == str(slow)
    unknown = TokenServer("unknown", 503)
    assert (await unknown.fetch(), unknown.requests) == (503, 1)


@pytest.mark.parametrize("why", ["", "it begins a pull", "it is another client's", "the server has answered"])
async def test_only_the_download_of_an_admitted_pull_skips_a_server_that_has_just_failed(why):
    server = TokenServer(status=503)
    await server.fetch()
    await server.admit_stand_in()
    server.status = 200
    if why == "the server has answered":
        await server.fetch(None)
    login = HEADERS["stranger"] if why == "it is another client's" else ANN
    assert (await server.fetch(login, is_download=why != "it begins a pull") == STAND_IN) == (not why)


async def test_a_failed_server_is_tried_again_in_the_background():
    server = TokenServer()
    server.logins.test_again(APP.registry, Challenge("https://auth.test/token"))
    await asyncio.sleep(1)
    assert server.requests == 1


async def test_the_error_that_carries_a_stand_in_does_not_show_it():
    assert ANN not in str(StandInError(ANN))
