"""The backoff after a registry's error, with and without Retry-After."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.core.content.source import Request
from mirror.core.errors import OverQuotaError, UnavailableError
from mirror.core.oci import Digest, Kind, Repository
from mirror.p2p.coordination.leases import PATIENCE_S
from mirror.upstream.endpoints import Endpoint, Registries
from mirror.upstream.error_responses import RETRY_QUOTA_S, RETRY_S, RETRY_S_MAX, OutageError, read_retry_s
from mirror.upstream.health import IN_VAIN_S
from tests.support.serving import answering, scripted
from tests.support.upstreams import upstream_of

DATE = "Fri, 18 Dec 2026 12:00:00 GMT"


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("4", 4.0),
        (" 30 ", 30.0),
        ("7200", RETRY_S_MAX),
        ("9" * 400, RETRY_S_MAX),
        ("Fri, 18 Dec 2026 12:00:20 GMT", 20.0),
        ("Friday, 18-Dec-26 12:00:20 GMT", 20.0),
        ("Fri Dec 18 12:00:20 2026", 20.0),
        ("Sat, 19 Dec 2026 12:00:00 GMT", RETRY_S_MAX),
        ("0", RETRY_S),
        ("Fri, 18 Dec 2026 11:00:00 GMT", RETRY_S),
        ("", None),
        ("soon", None),
        ("-5", None),
    ],
)
def test_retry_after_is_read_as_seconds_or_as_a_date_up_to_an_hour(text: str, seconds: float | None) -> None:
    assert read_retry_s({"Retry-After": text, "Date": DATE}) == seconds


@pytest.mark.slow
@given(st.text(max_size=50), st.text(max_size=50))
def test_any_retry_after_can_be_read(text: str, date: str) -> None:
    assert 0 < (read_retry_s({"Retry-After": text, "Date": date}) or 1) <= RETRY_S_MAX


@pytest.mark.parametrize(
    ("status", "headers", "failure", "seconds"),
    [
        ("429 Too Many Requests", [], OverQuotaError, RETRY_QUOTA_S),
        ("429 Too Many Requests", ["Retry-After: 4"], OverQuotaError, 4),
        ("503 Unavailable", ["Retry-After: 4"], OverQuotaError, 4),
        ("503 Unavailable", [], OutageError, RETRY_S),
        ("500 Oops", [], UnavailableError, RETRY_S),
    ],
)
async def test_each_error_status_has_its_class_and_its_backoff(
    status: str, headers: list[str], failure: type[UnavailableError], seconds: float
) -> None:
    async with scripted(answering(status, ["Content-Length: 0", *headers])) as server:
        async with upstream_of(Registries({"registry.test": (Endpoint(server.url),)})) as upstream:
            with pytest.raises(UnavailableError) as raised:
                await upstream.open(Request(Repository("registry.test", "lib/app"), Kind.BLOB, Digest.of(b"x")))
    assert (type(raised.value), raised.value.retry_s) == (failure, seconds)


def test_nodes_wait_out_a_first_429_and_fall_back_at_once_when_the_limit_lasts() -> None:
    assert RETRY_QUOTA_S < PATIENCE_S < IN_VAIN_S
