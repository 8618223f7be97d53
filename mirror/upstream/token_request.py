"""A request to a token server, as a client has made it.

Source: distribution's "Token Authentication Specification" (GET) and "OAuth2 Token Authentication" (POST); containerd's
core/remotes/docker/authorizer.go (`doBearerAuth`).
"""

import hashlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode, urlsplit

from mirror.upstream.challenge import basic_header

if TYPE_CHECKING:
    from mirror.upstream.challenge import Challenge

    Fields = tuple[tuple[str, str], ...]

_CREDENTIALS: Final = frozenset({"username", "password", "refresh_token"})
_FALLBACK_CLIENTS: Final = frozenset({"containerd-client", "buildkit-client"})
"""The `client_id` of each client that repeats a rejected POST as a GET."""


@dataclass(frozen=True, slots=True)
class TokenRequest:
    """`query` is added to the URL `realm`. `form` is the body of a POST, and None for a GET."""

    realm: str = field(repr=False)
    query: Fields = field(default=(), repr=False)
    form: Fields | None = field(default=None, repr=False)
    authorization: str | None = field(default=None, repr=False)
    user_agent: str | None = None

    @classmethod
    def of(cls, challenge: Challenge, authorization: str | None = None, user_agent: str | None = None) -> TokenRequest:
        """Return the GET that answers a challenge."""
        fields = ("service", challenge.service), ("scope", challenge.scope)
        return cls(challenge.realm, tuple(each for each in fields if each[1]), None, authorization, user_agent)

    @property
    def method(self) -> str:
        return "GET" if self.form is None else "POST"

    @property
    def url(self) -> str:
        if not self.query:
            return self.realm
        return f"{self.realm}{'&' if '?' in self.realm else '?'}{urlencode(self.query)}"

    @property
    def server(self) -> str:
        """The token server's host and port, for messages."""
        return urlsplit(self.realm).netloc.rpartition("@")[2]

    @property
    def headers(self) -> dict[str, str]:
        """The headers to send. A login in the form replaces one in a header, so that it is clear which is accepted."""
        headers = {"User-Agent": self.user_agent} if self.user_agent else {}
        if self.form is not None:
            headers["Content-Type"] = "application/x-www-form-urlencoded; charset=utf-8"
        if self.authorization and not self._credentials:
            headers["Authorization"] = self.authorization
        return headers

    @property
    def body(self) -> bytes | None:
        return None if self.form is None else urlencode(self.form).encode()

    @property
    def scopes(self) -> tuple[str, ...]:
        """The requested scopes in order. They are the same for a POST and for the GET that repeats it."""
        return tuple(sorted({each for value in self._values("scope") for each in value.split()}))

    @property
    def login(self) -> str | None:
        """The client's credentials, as the Authorization header that a GET would have.

        If the server could choose among several, the result is no Basic header, and so proves no password.
        """
        match self._credentials:
            case []:
                return self.authorization
            case [("password", password), ("username", username)]:
                return basic_header(username, password)
            case [("refresh_token", token)]:
                return basic_header("", token)
            case several:
                return f"Ambiguous {hashlib.sha256(ascii(several).encode()).hexdigest()}"

    @property
    def has_identity_token(self) -> bool:
        """Whether the client logs in with a refresh token instead of a password."""
        return bool(self._values("refresh_token"))

    def falls_back(self, status: int) -> bool:
        """Whether the client repeats this request as a GET after `status`. That status then refuses no login."""
        if self.form is None or _FALLBACK_CLIENTS.isdisjoint(self._values("client_id")):
            return False
        return status in {400, 401, 404} or (status == 405 and not self.has_identity_token)

    def anonymous(self) -> TokenRequest:
        """Return the request that the same client would make without a login."""
        query = [("service", each) for each in self._values("service")] + [("scope", each) for each in self.scopes]
        return TokenRequest(self.realm, tuple(query), user_agent=self.user_agent)

    @property
    def _credentials(self) -> list[tuple[str, str]]:
        return sorted(each for each in self._fields if each[0] in _CREDENTIALS)

    @property
    def _fields(self) -> Fields:
        return self.query + (self.form or ())

    def _values(self, name: str) -> list[str]:
        return [value for key, value in self._fields if key == name]
