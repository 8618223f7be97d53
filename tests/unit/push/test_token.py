"""Where a push token is found in a request's headers."""

from base64 import b64encode

import pytest

from mirror.push.token import PREFIX, read_token, without_token

TOKEN = f"{PREFIX}0123".encode()


@pytest.mark.parametrize("header", [b"Bearer " + TOKEN, b"Basic " + b64encode(b"anyone:" + TOKEN)])
def test_a_client_may_send_the_token_as_a_bearer_token_or_as_a_password(header):
    assert read_token(header.decode()) == TOKEN.decode()


@pytest.mark.parametrize(
    ("name", "value", "stays"),
    [
        (b"authorization", b"Bearer " + TOKEN, False),
        (b"authorization", b"Basic " + b64encode(b"anyone:" + TOKEN), False),
        (b"authorization", b"Basic " + b64encode(b"alice:password"), True),
        (b"host", b"skvaller-push-service:5000", True),
    ],
)
def test_a_request_loses_only_the_credentials_that_contain_a_push_token(name, value, stays):
    assert without_token([(name, value)]) == ([(name, value)] if stays else [])
