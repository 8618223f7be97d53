"""The live page is shown to another machine only with its token."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from mirror.admin.page.token import COOKIE, TOKEN_CHARACTERS_MIN, TokenError, TokenMiddleware, read_token
from mirror.core.observability.metrics import Metrics
from tests.support.serving import serving

TOKEN = "0123456789abcdef;,=%"


@asynccontextmanager
async def page(metrics: Metrics) -> AsyncGenerator[aiohttp.ClientSession]:
    """A page behind the token middleware, and a client that keeps cookies."""
    routes = [Route("/-/", lambda _: PlainTextResponse("the page"))]
    middleware = Middleware(TokenMiddleware, observer=metrics.listener("page"), token=TOKEN)
    jar = aiohttp.CookieJar(unsafe=True)  # an IP address may have cookies too
    async with serving(Starlette(routes=routes, middleware=[middleware])) as url:
        async with aiohttp.ClientSession(url, cookie_jar=jar) as session:
            yield session


async def test_a_token_in_the_query_is_exchanged_for_a_protected_cookie() -> None:
    async with page(Metrics()) as browser:
        async with browser.get("/-/", params={"token": TOKEN}, allow_redirects=False) as response:
            assert response.status == 303
            assert response.headers["Location"] == "/-/", "the token does not stay in the address"
            cookie = response.headers["Set-Cookie"]
            assert "HttpOnly" in cookie
            assert "SameSite=strict" in cookie
        async with browser.get("/-/") as response:
            assert await response.text() == "the page"


async def test_a_bearer_token_is_accepted() -> None:
    async with page(Metrics()) as program:
        async with program.get("/-/", headers={"Authorization": f"Bearer {TOKEN}"}) as response:
            assert response.status == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "headers"),
    [
        ("/-/", {}),
        ("/-/?token=", {}),
        ("/-/?token=0123456789abcdex", {}),
        ("/-/", {"Authorization": "Bearer wrong"}),
        ("/-/", {"Authorization": TOKEN}),
        ("/-/", {"Authorization": "Bearer "}),
        ("/-/", {"Cookie": f"{COOKIE}=wrong"}),
        ("/-/", {"Cookie": f"{COOKIE}="}),
        ("/-/", {"Cookie": ";;=,("}),
        ("/-/nowhere", {}),
    ],
)
async def test_a_request_without_the_token_is_refused_with_instructions_and_counted(
    path: str, headers: dict[str, str]
) -> None:
    metrics = Metrics()
    async with page(metrics) as client, client.get(path, headers=headers) as response:
        assert response.status == 401
        assert "/-/?token=TOKEN" in await response.text()
    assert metrics.refusals("page", "token") == 1


@pytest.mark.parametrize(
    "text",
    [None, b"", b"short", b"x" * (TOKEN_CHARACTERS_MIN - 1), b"\xff" * 40, b"a\x00" * 20, b"# a token for the page"],
)
def test_a_file_without_a_usable_token_is_an_error_that_names_it(tmp_path: Path, text: bytes | None) -> None:
    file = tmp_path / "token"
    if text is not None:
        file.write_bytes(text)
    with pytest.raises(TokenError, match="token"):
        read_token(file)


@pytest.mark.parametrize(
    "text", [f" {TOKEN}\n", f"\ufeff# for the page, since May\r\n\r\n{TOKEN}\r\n", f"{TOKEN}\n#{TOKEN}old\n"]
)
def test_white_space_and_comments_around_the_token_are_ignored(tmp_path: Path, text: str) -> None:
    file = tmp_path / "token"
    file.write_bytes(text.encode())
    assert read_token(file) == TOKEN


def test_a_token_may_begin_like_a_comment(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"#{TOKEN}\n")
    assert read_token(file) == f"#{TOKEN}"
