"""The HTTP proxy in front of a lab registry. It records every request, and issues tokens if the registry uses them."""

import asyncio
import base64
import binascii
import contextlib
import datetime
import json
import re
import secrets
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import aiohttp
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

if TYPE_CHECKING:
    from collections.abc import Mapping

_HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding", "upgrade", "te", "trailer"}


@dataclass(frozen=True, slots=True)
class Exchange:
    """One request to a registry, and its response. `body_bytes` counts the bytes sent, also if the body was cut short.

    `client` is the name of the requesting program, followed by its address.
    """

    method: str
    path: str
    status: int
    body_bytes: int
    client: str


class Front:
    """A proxy to the URL `backend` that records every exchange."""

    def __init__(self, host: str, port: int, backend: str, issuer: TokenIssuer | None) -> None:
        self._address = (host, port)
        self._backend = backend
        self._issuer = issuer
        self._stack = contextlib.AsyncExitStack()
        self._session: aiohttp.ClientSession | None = None
        self.exchanges: list[Exchange] = []
        self.refusal: tuple[str, int, dict[str, str]] | None = None
        """If set: a prefix of client names, and the status and headers with which those clients are refused."""
        self.refused_requests = ""
        """A regular expression for the method and path of the requests to which `refusal` applies."""
        self.away_s = 0.0
        """A delay added to each response, to imitate a distant registry."""
        self._blobs = 0
        self.blobs_at_once = 0
        """The highest number of simultaneous blob downloads."""

    async def start(self) -> None:
        """Start listening."""
        self._session = await self._stack.enter_async_context(
            aiohttp.ClientSession(auto_decompress=False, timeout=aiohttp.ClientTimeout(total=None, sock_read=300))
        )
        app = web.Application(client_max_size=2**40)
        if self._issuer is not None:
            app.router.add_route("*", "/token", self._issuer.answer)
        app.router.add_route("*", "/{path:.*}", self._forward)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, *self._address).start()

    async def stop(self) -> None:
        """Close the port and every connection."""
        await self._stack.aclose()

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        assert self._session is not None
        response = web.StreamResponse()
        sent = 0
        client = f"{_program(request)} {request.remote}"
        matches_refusal = re.match(self.refused_requests, f"{request.method} {request.path}")
        if self.refusal is not None and client.startswith(self.refusal[0]) and matches_refusal:
            _, status, headers = self.refusal
            self.exchanges.append(Exchange(request.method, request.path, status, 0, client))
            return web.Response(status=status, headers=headers)
        is_blob = request.method == "GET" and "/blobs/" in request.path
        self._blobs += is_blob
        self.blobs_at_once = max(self.blobs_at_once, self._blobs)
        try:
            await asyncio.sleep(self.away_s)
            async with self._session.request(
                request.method,
                self._backend + request.raw_path,
                headers=_end_to_end(request.headers),
                data=request.content if request.can_read_body else None,
                allow_redirects=False,
                skip_auto_headers=("User-Agent", "Accept-Encoding", "Accept"),
            ) as answer:
                is_hidden = self._issuer and self._issuer.is_hidden(request.path) and "Authorization" in request.headers
                if is_hidden and answer.status == 401:
                    response = web.json_response({"errors": [{"code": "NAME_UNKNOWN"}]}, status=404)
                    return response
                response.set_status(answer.status)
                response.headers.extend(_end_to_end(answer.headers))
                await response.prepare(request)
                async for chunk in answer.content.iter_any():
                    await response.write(chunk)
                    sent += len(chunk)
                await response.write_eof()
        except aiohttp.ClientConnectorError:
            response = web.Response(status=502, text="the registry behind the front is down")
        except ConnectionError:
            pass  # the client left
        finally:
            self._blobs -= is_blob
            self.exchanges.append(Exchange(request.method, request.path, response.status, sent, client))
        return response


class TokenIssuer:
    """A token server as the distribution specification describes: RS256 tokens with the certificate inside."""

    service = "lab-registry"
    issuer = "lab-token-server"

    def __init__(self, username: str, password: str, lifetime_s: int = 300, *, public: bool = False) -> None:
        self.credentials = (username, password)
        self._public = public
        self.hidden: list[str] = []
        """Repositories that need the login. The front answers other tokens with 404 instead of 401."""
        self.teams: dict[tuple[str, str], str] = {}
        """Further logins, each with the start of the repositories that it may use."""
        self.requests = 0
        self.lifetime_s = lifetime_s
        self._key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, self.issuer)])
        now = datetime.datetime.now(datetime.UTC)
        self._certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(self._key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(hours=1))
            .not_valid_after(now + datetime.timedelta(days=1))
            .sign(self._key, hashes.SHA256())
        )

    @property
    def certificate_pem(self) -> bytes:
        """The certificate that the registry must trust."""
        return self._certificate.public_bytes(serialization.Encoding.PEM)

    def is_hidden(self, text: str) -> bool:
        """Whether a path or a scope names a hidden repository."""
        return any(repository in text for repository in self.hidden)

    async def answer(self, request: web.Request) -> web.Response:
        """Issue a token for a GET with optional Basic credentials, or for an OAuth 2 POST with a form."""
        self.requests += 1
        form: Mapping[str, Any] = await request.post() if request.method == "POST" else request.query
        credentials = _basic_credentials(request.headers.get("Authorization", ""))
        if request.method == "POST":
            credentials = (str(form.get("username", "")), str(form.get("password", "")))
        if credentials not in {None, self.credentials, *self.teams}:
            return web.json_response({"errors": [{"code": "UNAUTHORIZED"}]}, status=401)
        # As with real registries, an anonymous client gets a token that grants no access to private images.
        asked = request.query.getall("scope", []) or [str(form.get("scope", ""))]
        scopes = " ".join(asked).split() if credentials or self._public else []
        if credentials in self.teams:
            scopes = [scope for scope in scopes if scope.startswith(f"repository:{self.teams[credentials]}")]
        token = self._token([_access(scope) for scope in scopes if credentials or not self.is_hidden(scope)])
        return web.json_response({"token": token, "access_token": token, "expires_in": self.lifetime_s})

    def _token(self, access: list[dict[str, Any]]) -> str:
        now = int(time.time())
        certificate = base64.b64encode(self._certificate.public_bytes(serialization.Encoding.DER)).decode()
        header = {"typ": "JWT", "alg": "RS256", "x5c": [certificate]}
        claims = {
            "iss": self.issuer,
            "sub": self.credentials[0],
            "aud": self.service,
            "exp": now + self.lifetime_s,
            "nbf": now - 10,
            "iat": now,
            "jti": secrets.token_hex(8),
            "access": access,
        }
        signed = f"{_base64url(json.dumps(header).encode())}.{_base64url(json.dumps(claims).encode())}"
        signature = self._key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256())
        return f"{signed}.{_base64url(signature)}"


def _access(scope: str) -> dict[str, Any]:
    kind, _, rest = scope.partition(":")
    name, _, actions = rest.rpartition(":")
    return {"type": kind, "name": name, "actions": actions.split(",")}


def _basic_credentials(header: str) -> tuple[str, str] | None:
    scheme, _, encoded = header.partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        username, _, password = base64.b64decode(encoded).decode().partition(":")
    except binascii.Error, UnicodeDecodeError:
        return ("", "")
    return (username, password)


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _program(request: web.Request) -> str:
    """Return the requesting program's name.

    An agent forwards its client's User-Agent, so it is recognized by `Accept-Encoding: identity`, which only agents
    send.
    """
    if request.headers.get("Accept-Encoding") == "identity":
        return "skvaller"
    return request.headers.get("User-Agent", "").partition("/")[0]


def _end_to_end(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(name, value) for name, value in headers.items() if name.lower() not in _HOP_BY_HOP]
