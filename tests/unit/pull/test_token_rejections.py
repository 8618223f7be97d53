"""Which of containerd's token requests reach a server. Time is simulated."""

import asyncio

import pytest

from mirror.pull.token_rejections import LOGIN_POST_S, REFUSED_S, SERVER_POST_S, TokenRejections
from mirror.upstream.challenge import basic_header
from mirror.upstream.token_request import TokenRequest

pytestmark = pytest.mark.simulated_time

REALM = "https://auth.test/token"
BOTH = ["POST", "GET"]


def log_in(rejections, post, get, *, username="ann", realm=REALM):
    """Return the methods that reach a server with these statuses. An empty `username` means an identity token."""
    login = (("username", username), ("password", "secret")) if username else (("refresh_token", "secret"),)
    first = TokenRequest(realm, (), (*login, ("client_id", "containerd-client")))
    second = TokenRequest(realm, authorization=basic_header(username, "secret"))
    sent = []
    for request, answer in (first, post), (second, get):
        if not (status := rejections.fallback(request) or rejections.refusal(request)):
            sent.append(request.method)
            rejections.record(request, status := answer)
        if not request.falls_back(status):
            break
    return sent


async def test_the_retries_of_a_wrong_password_send_it_once_and_change_nothing_for_other_logins():
    rejections = TokenRejections()
    assert [log_in(rejections, 401, 401), log_in(rejections, 401, 401)] == [BOTH, []]
    await asyncio.sleep(REFUSED_S + 1)
    assert log_in(rejections, 401, 401) == ["GET"]
    assert log_in(rejections, 200, 200, username="bob") == ["POST"]
    await asyncio.sleep(LOGIN_POST_S)
    assert log_in(rejections, 200, 200) == ["POST"]


async def test_a_server_that_accepts_only_a_get_is_sent_no_password_in_a_post_for_a_while():
    rejections = TokenRejections()
    assert log_in(rejections, 404, 200) == BOTH
    assert log_in(rejections, 404, 200, username="bob") == ["GET"]
    assert log_in(rejections, 200, 401, username="") == ["POST"]
    assert log_in(rejections, 200, 200, realm="https://other.test/token") == ["POST"]
    await asyncio.sleep(SERVER_POST_S + 1)
    assert log_in(rejections, 200, 200) == ["POST"]


@pytest.mark.parametrize("first_get", [200, 401])
async def test_a_server_that_turns_out_to_reject_a_get_is_sent_posts_again(first_get):
    rejections = TokenRejections()
    log_in(rejections, 401, first_get)
    await asyncio.sleep(REFUSED_S + 1)
    assert [log_in(rejections, 200, 405), log_in(rejections, 200, 405)] == [["GET"], ["POST"]]
