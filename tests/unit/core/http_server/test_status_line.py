"""The cause of a 503 is in its status line. `test_docker_settings.py` shows that Docker prints it."""

import aiohttp
import pytest

from mirror.core.errors import Code
from mirror.core.http_server.status_line import REASON_CHARACTERS_MAX
from mirror.pull.oci_api.response import ErrorResponse
from tests.support.serving import serving


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "message", "reason"),
    [
        (Code.UNAVAILABLE, "the name x cannot be resolved", "Service Unavailable: the name x cannot be resolved"),
        (Code.UNAVAILABLE, "a\r\nSet-Cookie: b\0å", "Service Unavailable: a Set-Cookie: b"),
        (Code.UNAVAILABLE, "http://me:secret@proxy/?token=1 failed", "Service Unavailable: http://proxy/?... failed"),
        (Code.UNAVAILABLE, "x" * 10_000, "Service Unavailable: " + "x" * REASON_CHARACTERS_MAX),
        (Code.UNAVAILABLE, "", "Service Unavailable"),
        (Code.MANIFEST_UNKNOWN, "not here", "Not Found"),
    ],
    ids=["plain", "line break", "credentials", "long", "empty", "404"],
)
async def test_the_status_line_has_the_cause_and_nothing_harmful(code: Code, message: str, reason: str) -> None:
    async with serving(ErrorResponse(code, message)) as url, aiohttp.ClientSession() as session:
        async with session.head(url) as response:
            assert (response.status, response.reason) == (code.status, reason)
            assert "Set-Cookie" not in response.headers
        async with session.get(url) as response:
            assert response.reason == reason
            assert await response.json() == {"errors": [{"code": code.value, "message": message}]}
