"""Whose token request it is, and what its client does next."""

import pytest

from mirror.upstream.challenge import basic_header, is_basic
from mirror.upstream.token_request import TokenRequest

REALM = "https://auth.test/token"
PASSWORD = (("username", "ann"), ("password", "secret"))
IDENTITY = (("refresh_token", "identity"),)
CONTAINERD = (("client_id", "containerd-client"),)


@pytest.mark.parametrize(
    ("form", "login"), [(PASSWORD, basic_header("ann", "secret")), (IDENTITY, basic_header("", "identity"))]
)
def test_a_post_has_the_login_of_the_get_that_repeats_it_and_sends_no_other(form, login):
    request = TokenRequest(REALM, (), form, basic_header("bob", "other"))
    assert (request.login, "Authorization" in request.headers) == (login, False)


@pytest.mark.parametrize(("query", "more"), [((), IDENTITY), ((), (("password", "other"),)), (PASSWORD, ())])
def test_a_request_with_several_credentials_proves_no_password(query, more):
    login = TokenRequest(REALM, query, PASSWORD + more).login
    assert login
    assert not is_basic(login)


@pytest.mark.parametrize(
    ("form", "statuses"),
    [
        (PASSWORD + CONTAINERD, [400, 401, 404, 405]),
        (IDENTITY + CONTAINERD, [400, 401, 404]),
        (PASSWORD, []),
        (None, []),
    ],
)
def test_only_containerd_repeats_a_post_as_a_get(form, statuses):
    assert list(filter(TokenRequest(REALM, (), form).falls_back, range(200, 600))) == statuses


def test_the_refusal_of_a_get_is_final_also_for_containerd():
    assert not TokenRequest(REALM, CONTAINERD).falls_back(401)


def test_the_anonymous_request_has_the_service_the_scopes_and_the_user_agent():
    form = (*PASSWORD, ("scope", "one two"), ("service", "s"))
    anonymous = TokenRequest(REALM, (), form, "Basic a", "client").anonymous()
    assert (anonymous.method, anonymous.url) == ("GET", f"{REALM}?service=s&scope=one&scope=two")
    assert anonymous.headers == {"User-Agent": "client"}


def test_the_text_of_a_request_shows_no_credentials():
    assert "secret" not in repr(TokenRequest(f"{REALM}?key=secret", PASSWORD, PASSWORD, "secret"))
