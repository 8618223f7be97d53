"""Challenges and tokens are parsed, in every form that registries send."""

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.upstream.challenge import Challenge, expires_at, is_basic, read_token
from tests.unit.upstream.tokens import jwt


def find(value: str) -> Challenge | None:
    return Challenge.find([("Content-Type", "x"), ("WWW-Authenticate", value)])


def test_a_bearer_challenge_names_the_token_server_the_service_and_the_scope() -> None:
    challenge = find('Bearer realm="https://auth.test/token",service="a b",scope="repository:team/app:pull",error="x"')
    assert challenge == Challenge("https://auth.test/token", "a b", "repository:team/app:pull")
    assert challenge.url == "https://auth.test/token?service=a+b&scope=repository%3Ateam%2Fapp%3Apull"


def test_a_realm_may_have_a_query_and_be_unquoted() -> None:
    challenge = find("bearer realm=https://auth.test/token?x=1, scope=s")
    assert challenge is not None
    assert challenge.url == "https://auth.test/token?x=1&scope=s"


@pytest.mark.parametrize(
    "value",
    [
        'Basic realm="x"',
        "Bearer",
        'Bearer realm="/token"',
        'Bearer realm="file:///etc"',
        'Bearer realm="https://[x"',
        'Bearer realm="https://auth.test/\udcff"',
        'Bearer realm="https://auth.test/token",service="\udcff"',
    ],
)
def test_other_challenges_are_ignored(value: str) -> None:
    assert find(value) is None


@given(st.text(max_size=200))
def test_any_challenge_can_be_read(text: str) -> None:
    find(f"Bearer {text}")


@pytest.mark.parametrize(
    ("answer", "token"),
    [
        ({"token": "a"}, "a"),
        ({"access_token": "b"}, "b"),
        ({"token": "", "access_token": "b"}, "b"),
        ({"token": "a\r\nX: y"}, None),
        ({"token": 5}, None),
        ([], None),
    ],
)
def test_a_token_is_a_line_of_text_under_either_name(answer: object, token: str | None) -> None:
    assert read_token(orjson.dumps(answer)) == token
    assert read_token(b"\xef\xbb\xbf" + orjson.dumps(answer)) == token


@given(st.binary(max_size=50))
def test_any_answer_of_a_token_server_can_be_read(body: bytes) -> None:
    read_token(body)


def test_a_password_is_distinguished_from_a_token() -> None:
    assert is_basic("Basic eDp5")
    assert is_basic("basic eDp5")
    assert not is_basic("Bearer x")
    assert not is_basic(None)


def test_the_expiry_of_a_jwt_is_read() -> None:
    assert expires_at(jwt({"exp": 12})) == 12.0
    assert expires_at(jwt({"exp": "12"})) is None
    assert expires_at(jwt([])) is None
    assert expires_at("Bearer opaque") is None


@given(st.text(max_size=50))
def test_any_header_can_be_parsed_for_an_expiry(text: str) -> None:
    expires_at(text)
    expires_at(f"Bearer a.{text}.c")


BEARER = 'Bearer realm="https://auth.test/token", service="s", scope="repository:team/app:pull"'
BASIC = 'Basic realm="a \\"quoted\\" realm, Bearer of it"'


@pytest.mark.parametrize(
    "values",
    [
        [BASIC, BEARER],
        [BEARER, BASIC],
        [f"{BASIC}, {BEARER}"],
        [f"{BEARER}, {BASIC}"],
        [f"Negotiate, {BEARER},{BASIC}"],
        [f"NTLM abc=, {BEARER}"],
        ["Negotiate", BASIC, BEARER.replace("Bearer", "BEARER")],
        [BEARER.replace(", ", " , ").replace('="repository:team/app:pull"', " = repository:team/app:pull")],
    ],
)
def test_the_bearer_challenge_is_found_among_others(values: list[str]) -> None:
    headers = [("www-authenticate", value) for value in values]
    assert Challenge.find(headers) == Challenge("https://auth.test/token", "s", "repository:team/app:pull")


def test_the_first_usable_bearer_challenge_is_chosen() -> None:
    assert find(f'Bearer realm="/nowhere", {BEARER}') == Challenge(
        "https://auth.test/token", "s", "repository:team/app:pull"
    )
