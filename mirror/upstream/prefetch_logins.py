"""Logs in for a prefetch job, whose requests carry a ticket instead of a password.

A job pulls through the agent's client port, where it cannot tell whether a challenge comes from the registry or from
another mirror. So it gets a *ticket*: a random password that is valid only at this agent, and only for the job's
repository. For a request with a ticket, the agent answers each host's challenge with the login for that host
(`mirror.upstream.login_hosts`), or else with an anonymous token. Other clients' requests never get these logins.
"""

from __future__ import annotations

import secrets
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.expiring_cache import ExpiringCache
from mirror.core.oci import Digest
from mirror.upstream.challenge import Challenge, basic_header
from mirror.upstream.endpoints import read_host
from mirror.upstream.login_hosts import choose_login

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from mirror.core.content.source import Request
    from mirror.core.http_client.response import Response
    from mirror.core.oci import Repository
    from mirror.upstream.endpoints import Endpoint, Registries
    from mirror.upstream.login_hosts import Keyring

    Send = Callable[[str | None], Awaitable[Response]]
    """Sends a request with this Authorization header, or with none."""

USERNAME: Final = "skvaller-prefetch"
"""The user name of every ticket. With its colon it fills whole groups of base64, so their headers start alike."""
AFTER_JOB_S: Final = 60.0
"""How long a ticket outlasts its job, for downloads that other nodes follow and for `mirror.pull.retention`."""

_PREFIX: Final = basic_header(USERNAME, "")


def is_ticket(authorization: str | None) -> bool:
    """Whether an Authorization header has a ticket, valid or not."""
    return authorization is not None and authorization.startswith(_PREFIX)


@dataclass(slots=True, eq=False, repr=False)
class Ticket:
    """The logins of one job.

    - `accepted` has the Authorization header that each endpoint has accepted, by the endpoint's URL.
    - `refused` has the URLs of the endpoints that have refused their password, and must not get it again.
    - `advice` says for each host why it got no login.
    - `is_with_runtime` is true while the runtime pulls with the ticket.
    """

    repository: Repository
    keyrings: Sequence[Keyring]
    password: str = field(default_factory=secrets.token_hex)
    accepted: dict[str, str] = field(default_factory=dict)
    refused: set[str] = field(default_factory=set)
    advice: dict[str, str] = field(default_factory=dict)
    is_with_runtime: bool = False


class PrefetchLogins:
    """Issues tickets. `get_token` takes a registry's name, a challenge and the Basic header, if any."""

    def __init__(
        self, registries: Registries, get_token: Callable[[str, Challenge, str | None], Awaitable[str]]
    ) -> None:
        self._registries = registries
        self._get_token = get_token
        self._running: dict[str | None, Ticket] = {}  # by Authorization header
        self._ended: ExpiringCache[Ticket] = ExpiringCache(AFTER_JOB_S, 64)

    @contextmanager
    def issue(self, repository: Repository, keyrings: Sequence[Keyring]) -> Iterator[Ticket]:
        """Issue a ticket for the job that runs in this block."""
        ticket = Ticket(repository, keyrings)
        header = basic_header(USERNAME, ticket.password)
        self._running[header] = ticket
        try:
            yield ticket
        finally:
            self._ended.put(header, self._running.pop(header))

    def expects(self, registry: str, path: str) -> bool:
        """Whether a request for this path may come from a runtime that pulls with a ticket."""
        pulled = (each.repository for each in self._running.values() if each.is_with_runtime)
        return any(each.registry == registry and (path == "/v2/" or f"/{each.name}/" in path) for each in pulled)

    async def password(self, ticket: Ticket, endpoint: Endpoint, challenge: Challenge | None) -> str | None:
        """Return the Basic header with which the job may answer an endpoint's challenge, if there is one."""
        choice = await choose_login(self._registries, ticket.keyrings, ticket.repository, endpoint, challenge)
        if choice and choice.objection:
            host = read_host(endpoint.url)
            ticket.advice[host] = f"The agent cannot log in to {host}: {choice.objection}"
        return choice.password if choice and not choice.objection and endpoint.url not in ticket.refused else None

    async def send(self, request: Request, endpoint: Endpoint, send: Send) -> Response:
        """Send a request with its client's credentials, which are the job's logins if it has a valid ticket."""
        ticket = self._running.get(request.authorization) or self._ended.get(request.authorization)
        if ticket is None or ticket.repository != request.repository:
            return await send(request.authorization)
        if header := ticket.accepted.get(endpoint.url):
            response = await send(header)
            if response.status != 401:
                return response
            response.close()
            ticket.accepted.pop(endpoint.url, None)
        with ExitStack() as unused:
            response = await send(None)
            unused.callback(response.close)
            if response.status == 401 and (answer := await self._log_in(ticket, endpoint, response, send)):
                unused.close()
                unused.callback((response := answer).close)
            if self._registries.is_cache(request.repository.registry, endpoint):
                await self._check_cache(ticket, request, endpoint, response.status)
            unused.pop_all()
        return response

    async def _log_in(self, ticket: Ticket, endpoint: Endpoint, refusal: Response, send: Send) -> Response | None:
        """Answer a challenge, or return None if that is impossible. Raises `UnavailableError` for the token server."""
        if endpoint.url in ticket.refused:
            return None
        challenge = Challenge.find(refusal.headers.items())
        header = password = None if refusal.other_origin else await self.password(ticket, endpoint, challenge)
        if challenge:
            try:
                header = f"Bearer {await self._get_token(ticket.repository.registry, challenge, password)}"
            except UnavailableError as error:
                if not isinstance(error.__cause__, RefusedError):
                    if endpoint.url == self._registries.endpoints(ticket.repository.registry)[-1].url:
                        raise
                    return None  # an error would skip this cache, although the runtime may get a token for it
                header = None
        response = await send(header) if header else None
        if header and response and response.status != 401:
            ticket.accepted[endpoint.url] = header
        elif password and (response is None or not (challenge or response.other_origin)):
            ticket.refused.add(endpoint.url)
        return response

    async def _check_cache(self, ticket: Ticket, request: Request, cache: Endpoint, status: int) -> None:
        """Record which entry a refusing cache needs. Raises `UnavailableError` if the next host should be asked."""
        host, itself = read_host(cache.url), self._registries.endpoints(request.repository.registry)[-1]
        # Some hosts hide a private image from an anonymous token with a 404.
        is_refused = status in {401, 403} or (
            status == 404 and cache.url == itself.url and cache.url in ticket.accepted
        )
        if not is_refused or await choose_login(self._registries, ticket.keyrings, ticket.repository, cache, None):
            return
        ticket.advice[host] = f'{host} got no login. If it needs one, add an entry for "{host}" to the auth file'
        # A runtime with the registry's login would go on, and no runtime takes over when layers are restored.
        if isinstance(request.reference, Digest) and await self.password(ticket, itself, None):
            raise UnavailableError(f"the job has no login for {host}")
