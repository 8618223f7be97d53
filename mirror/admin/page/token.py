"""ASGI middleware that requires a token on `page_port`, the listener that serves the live page to other machines.

Every client of that listener needs the token, including a local one. On the client port, only the operator gets in.

A program sends the token as `Authorization: Bearer TOKEN`. A browser passes it once as `/-/?token=TOKEN`, and then gets
a cookie. Scripts cannot read that cookie, and the browser does not send it with requests from other sites.

The connection is not encrypted, so on an untrusted network, put a TLS proxy in front of the page.
"""

import hmac
from http.cookies import CookieError, SimpleCookie
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qs, quote, unquote

from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse, RedirectResponse

from mirror.core.error_text import describe_error

if TYPE_CHECKING:
    from pathlib import Path

    from starlette.types import ASGIApp, Receive, Scope, Send

    from mirror.core.http_server.request_limits import RefusalObserver

TOKEN_CHARACTERS_MIN: Final = 16
TOKEN_BYTES_MAX: Final = 4096
COOKIE: Final = "skvaller-token"
_BEARER: Final = "Bearer "


class TokenError(OSError):
    """The token file cannot be used. The message names it and says why."""


def read_token(file: Path) -> str:
    """Read the token from a file, ignoring white space around it. Raises `TokenError`.

    A line that starts with `#` and a space is a comment. Other lines that start with `#` are comments only if the file
    also has a line without that prefix, because a token may itself start with `#`.
    """
    try:
        with file.open("rb") as opened:
            text = opened.read(TOKEN_BYTES_MAX).decode("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise TokenError(
            f"cannot read the page's token from {file}: {describe_error(error, with_file=False)}"
        ) from error
    lines = [line for line in map(str.strip, text.split("\n")) if line and not line.startswith("# ")]
    token = "\n".join([line for line in lines if not line.startswith("#")] or lines)
    if len(token) < TOKEN_CHARACTERS_MIN or not token.isprintable():
        raise TokenError(
            f"the page's token in {file} is not at least {TOKEN_CHARACTERS_MIN} printable characters: "
            f"make one with `(umask 077; openssl rand -hex 32 > {file})`"
        )
    return token


class TokenMiddleware:
    """Accepts requests that have the token in their `Authorization` header or in a cookie.

    If neither is valid but the query has the token, the response sets the cookie and redirects to the page.
    """

    def __init__(self, app: ASGIApp, observer: RefusalObserver, token: str) -> None:
        self._app = app
        self._observer = observer
        self._token = token

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, set the cookie, or respond with 401."""
        if scope["type"] != "http":
            return
        headers = Headers(scope=scope)
        if self._is_valid(_bearer(headers)) or self._is_valid(_cookie(headers)):
            await self._app(scope, receive, send)
        elif self._is_valid(parse_qs(scope["query_string"].decode("latin-1")).get("token", [""])[-1]):
            response = RedirectResponse("/-/", 303, {"Cache-Control": "no-store"})
            response.set_cookie(COOKIE, quote(self._token), path="/-/", httponly=True, samesite="strict")
            await response(scope, receive, send)
        else:
            self._observer.refused("token")
            text = "This page needs its token: open /-/?token=TOKEN, or send it as `Authorization: Bearer TOKEN`.\n"
            await PlainTextResponse(text, 401, {"WWW-Authenticate": "Bearer"})(scope, receive, send)

    def _is_valid(self, token: str) -> bool:
        return hmac.compare_digest(token.encode(), self._token.encode())


def _bearer(headers: Headers) -> str:
    value = headers.get("authorization", "")
    return value.removeprefix(_BEARER) if value.startswith(_BEARER) else ""


def _cookie(headers: Headers) -> str:
    try:
        cookies = SimpleCookie(headers.get("cookie", ""))
    except CookieError:
        return ""
    return unquote(cookies[COOKIE].value) if COOKIE in cookies else ""
