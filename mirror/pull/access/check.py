"""Admits a client to a repository. Only this module creates an `Admitted`.

| the repository | the agent |
|---|---|
| is pushed, or its rule is `authorize = "open"` | checks nothing |
| is public | asks whether a pull by digest is blocked (`mirror.pull.access.public`) |
| is private or unknown | asks with the client's credentials, at the hosts that a download would ask |
| the same, in an outage | admits a client that the registry last accepted (`mirror.p2p.cluster.grants`) |

Each private manifest is requested as the client requested it, so the registry sees, logs and can block the same HEAD
and GET as in a direct pull. Its answer then admits the client to the repository's blobs for `PULL_S`. A blob needs no
proof of its own, because only the objects of that repository are served (`mirror.pull.access.provenance`).

Slowness is no outage. A request by digest waits as a tag does, and the same verdict ends it (`mirror.pull.outages`).
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from mirror.core.background_tasks import shielded
from mirror.core.content.source import read_all
from mirror.core.content.trace import RequestTrace
from mirror.core.errors import NotFoundError, RefusedError, SourceError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import MANIFEST_BYTES_MAX, Kind
from mirror.p2p.cluster.grants import ANYBODY, NODES
from mirror.pull.access.clients import Shown
from mirror.pull.access.guesses import Guesses
from mirror.pull.outages.detection import UnansweredError, Wait, as_unanswered
from mirror.pull.outages.verdict import Verdict, decide
from mirror.pull.outages.waiting import SharedRequests
from mirror.pull.policy import Refused, Unreachable
from mirror.upstream.challenge import is_stand_in
from mirror.upstream.error_responses import RETRY_S, InconclusiveError, LoginMissingError, OutageError
from mirror.upstream.harbor import BLOCKED

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Hashable
    from typing import Any

    from cachetools import TTLCache

    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor, Digest, Repository
    from mirror.pull.access.clients import Client, Clients
    from mirror.pull.access.open_repositories import OpenRepositories
    from mirror.pull.access.public import PublicRepositories
    from mirror.pull.outages.detection import Outages
    from mirror.upstream.source import Upstream


PULL_S: Final = 300.0
"""How long one answer admits the blobs of a pull. A refusal on any node ends that time."""
STAND_IN_PULL_S: Final = 3600.0
"""Replaces `PULL_S` if a grant has admitted a pull with a stand-in. The registry cannot verify a stand-in."""
FRESH_TOKEN_S: Final = 30.0
"""The age up to which a 401 for a token counts against its password. An older token may just have expired."""
SAME_OUTAGE_S: Final = 30.0
"""How long a client that a grant has admitted downloads manifests without another wait for the registry."""
CHALLENGE_S: Final = 60.0
"""How long a challenge is repeated for downloads. containerd logs in again for them, after it has resolved a name."""

_DENIED: Final = frozenset({401, 403})

log = logging.getLogger("mirror.access")


class Answer(NamedTuple):
    """What the registry has sent to admit a client. `data` is a manifest's bytes, or None after a HEAD."""

    descriptor: Descriptor
    data: bytes | None


@dataclass(frozen=True, slots=True)
class Admitted:
    """A request whose client may pull from its repository. `answer` is the registry's answer to that very request."""

    request: Request
    answer: Answer | None = None

    def by_digest(self, digest: Digest) -> Admitted:
        """Return the same client's request for the digest that its tag resolved to."""
        return Admitted(self.request.by_digest(digest))


class AdmittedSource(Protocol):
    """A `mirror.core.content.source.Source` that serves only admitted requests by digest."""

    async def resolve(self, admitted: Admitted) -> Descriptor:
        """Describe an object. Raises `SourceError`."""
        ...

    async def open(self, admitted: Admitted) -> Content:
        """Open an object. Raises `SourceError`."""
        ...


class Access:
    """Applies the module's table.

    - `upstream` describes objects, and `downloads` is the same registries as the source of a manifest's bytes.
    - `is_held` returns whether any node has an object. Only then is it worth waiting for an outage.
    """

    def __init__(
        self,
        upstream: Upstream,
        downloads: Source,
        outages: Outages,
        *,
        open_repositories: OpenRepositories,
        clients: Clients,
        public: PublicRepositories,
        is_held: Callable[[Digest], bool],
    ) -> None:
        self.clients = clients
        self.open = open_repositories
        self._upstream = upstream
        self._downloads = downloads
        self._outages = outages
        self._grants = open_repositories.grants
        self._policy = open_repositories.policy
        self._public = public
        self._is_held = is_held
        self._guesses = Guesses()
        self._requests: SharedRequests[Any] = SharedRequests()
        # These three by repository and client.
        self._pulls: TTLCache[Hashable, None] = expiring_cache(PULL_S)
        self._stand_in_pulls: TTLCache[Hashable, None] = expiring_cache(STAND_IN_PULL_S)
        self._in_outage: TTLCache[Hashable, None] = expiring_cache(SAME_OUTAGE_S)
        self._challenges: TTLCache[Hashable, RefusedError] = expiring_cache(CHALLENGE_S)

    # Requests by digest.

    async def admit(self, request: Request, *, is_download: bool) -> Admitted:
        """Admit a HEAD, or with `is_download` a GET. Raises the error that the client gets."""
        client = self.clients.of(request)
        repository = request.repository
        if client.shown is Shown.AGENT and request.kind is Kind.MANIFEST:
            self._public.copies(request)
        if client.shown is Shown.AGENT or self.open.is_unchecked(repository):
            return Admitted(request)
        if repository in self.open:
            await self._public.check_pull(request, is_download=is_download)
        if repository in self.open:  # unless that check has found it private
            return Admitted(request)
        begins_pull = request.kind is Kind.MANIFEST and not is_download
        if not begins_pull and self._continues_pull(request, client):
            return Admitted(request)
        if not begins_pull and client.shown is Shown.UNCHALLENGED and (challenge := self._challenges.get(repository)):
            raise replace(challenge)
        try:
            return await self._ask_in_outage(request, is_download=is_download)
        except UnansweredError as failure:
            if decide(failure.evidence) is not Verdict.OUTAGE:
                raise failure.failure from failure.failure.__cause__
            return self.admit_as_before(request, failure, failure.failure)
        except RefusedError as refusal:
            can_log_in = client.shown is Shown.UNCHALLENGED and refusal.has_challenge
            if refusal.status not in {*_DENIED, BLOCKED} or can_log_in or not self._keeps(repository, refusal):
                raise
            return self.admit_as_before(request, as_unanswered(str(refusal), kept=True), refusal)

    def admit_open(self, request: Request) -> Admitted:
        """Admit a request for a pushed object, or a CI job's request with its proof. Raises `NotFoundError`."""
        if not (request.confirmed_public or self.open.is_pushed(request.repository)):
            raise NotFoundError(f"{request.repository} is not open to this client")
        return Admitted(request)

    def _continues_pull(self, request: Request, client: Client) -> bool:
        repository = request.repository
        if request.kind is Kind.MANIFEST:
            return self._is_among(self._in_outage, repository, client)
        if is_stand_in(request.authorization) and self._is_among(self._stand_in_pulls, repository, client):
            return True
        return self._is_among(self._pulls, repository, client)

    async def _ask_in_outage(self, request: Request, *, is_download: bool) -> Admitted:
        """Ask the registry. If a grant could decide, repeat the request until it is answered or has a verdict."""
        repository = request.repository
        if failure := self.inherited_failure(request):
            raise failure
        if not (self._is_held(request.digest) and self.may_cover(request)):
            return await self._ask(request, is_download=is_download)
        traces = iter([request.trace])  # only the first request is traced, so that a pull counts as one miss

        def ask() -> Coroutine[Any, Any, Admitted]:
            sent = replace(request, is_decisive=True, trace=next(traces, None) or RequestTrace())
            return self._ask(sent, is_download=is_download)

        def send() -> asyncio.Task[Admitted]:
            return self._requests.send(object(), ask)

        admitted = await self._outages.ask(Wait(repository), send(), send)
        return Admitted(request, admitted.answer)

    async def _ask(self, request: Request, *, is_download: bool) -> Admitted:
        """Send one request, and record its answer."""
        client = self.clients.of(request)
        login_age_s = client.age_s()
        try:
            answer = await self._request(request.in_part(None), is_download=is_download)
        except RefusedError as refusal:
            if refusal.status == 404 and request.kind is Kind.MANIFEST and self._is_held(request.digest):
                return await self._admit_if_deleted(request, client, refusal)
            if not await self._spares_grant(request, client, refusal, login_age_s):
                self._refused(request, client, refusal)
            raise
        if request.kind is Kind.MANIFEST:
            self._outages.resolved(request.repository.registry)
        self._accepted(request, client, answer.descriptor.digest)
        return Admitted(request, answer)

    async def _request(self, request: Request, *, is_download: bool) -> Answer:
        if request.kind is Kind.BLOB:
            # Equal requests share one proof. A repetition does not, because the first request may hang.
            key = object() if request.is_decisive else (request.repository, request.digest, request.authorization)
            proof = self._requests.send(key, lambda: self._upstream.prove(request))
            return Answer(await shielded(proof), None)
        if not is_download:
            return Answer(await self._upstream.resolve(request), None)
        content = await self._downloads.open(request)
        return Answer(content.descriptor, await read_all(content.body, MANIFEST_BYTES_MAX))

    async def _admit_if_deleted(self, request: Request, client: Client, refusal: RefusedError) -> Admitted:
        """Judge a 404. A deleted image stays available to the clients that may still pull from its repository."""
        repository = request.repository
        if await self._outages.is_gone(request, refusal):
            raise InconclusiveError(f"{repository.registry} answers 404 even for /v2/", RETRY_S) from None
        is_shown = await self._upstream.shows_tags(request, needs_proof=not self._has_grant(repository, client))
        if is_shown:
            self._pulls[repository, client.hashes[0]] = None
            return Admitted(request)
        if is_shown is False:  # the registry hides the repository
            self._refused(request, client, replace(refusal, status=403))
        raise refusal

    # Requests by tag, and lists. `mirror.pull.tag_resolution` decides when to ask, and when there is an outage.

    async def resolve(self, request: Request) -> Descriptor:
        """Ask the registry about a tag, and record what its answer says about the client. Raises `SourceError`."""
        client = self.clients.of(request)
        login_age_s = client.age_s()
        try:
            descriptor = await self._upstream.resolve(request)
        except RefusedError as refusal:
            if not await self._spares_grant(request, client, refusal, login_age_s):
                self._refused(request, client, refusal)
            raise
        self._accepted(request, client, descriptor.digest)
        return descriptor

    async def tag_missing(self, request: Request, last: Digest) -> None:
        """Judge a 404 for a tag whose `last` image the cluster holds. The registry may be hiding the repository."""
        client = self.clients.of(request)
        if self.guards(request) and self._has_grant(request.repository, client):
            # A request by digest tells a deleted image from a hidden one, and records the answer.
            with suppress(SourceError):
                await self._ask(replace(request.by_digest(last), trace=RequestTrace()), is_download=False)

    def admit_unasked(self, request: Request) -> Admitted | None:
        """Admit a client to another pull's answer for a tag (`tags = "cluster"`), if the registry last accepted it."""
        client = self.clients.of(request)
        repository = request.repository
        is_admitted = not self.guards(request) or self._has_grant(repository, client)
        return Admitted(request) if is_admitted else None

    def tag_resolved(self, request: Request) -> None:
        """Record that a client has got a tag, so that the manifests of a public image need no further check."""
        self._public.tag_resolved(request)

    def may_share_lookup(self, request: Request) -> bool:
        """Whether a request for a tag may lead or follow those of other nodes, which compare no passwords."""
        is_anonymous = self.clients.of(request).shown in {Shown.UNCHALLENGED, Shown.ANONYMOUS}
        is_unknown = self._grants.last(request.repository, [ANYBODY]) is None
        return request.repository in self.open or (is_anonymous and is_unknown)

    def guards(self, request: Request) -> bool:
        """Whether the registry has to accept a request's client."""
        return request.repository not in self.open and self.clients.of(request).shown is not Shown.AGENT

    def inherited_failure(self, request: Request) -> UnansweredError | None:
        """Return the failure that this pull has already waited for, before it showed its password."""
        return self.clients.inherited(request.repository, request.authorization)

    # Outages.

    def may_cover(self, request: Request) -> bool:
        """Whether a request is worth waiting for an outage. It does not depend on the password, which it would show."""
        repository = request.repository
        client = self.clients.of(request)
        return self.has_cover(repository) or self._is_job(request) or self._is_among(self._pulls, repository, client)

    def has_cover(self, repository: Repository) -> bool:
        """Whether any client could pull from a repository in an outage."""
        return (
            repository in self.open
            or self._grants.has_password(repository)
            or bool(self._grants.last(repository, [NODES]))
            or self._policy().of(repository.registry).unreachable is Unreachable.OPEN
        )

    def admit_as_before(self, request: Request, outage: UnansweredError, error: SourceError) -> Admitted:
        """Let the registry's last answer decide. Raises `error`, or a challenge if a password could help."""
        if not self.guards(request):
            return Admitted(request)
        self._check_grant(request, outage.failure, error, outage)
        log.info("a client may pull from %s without its registry: %s", request.repository, outage)
        key = request.repository, self.clients.of(request).hashes[0]
        self._pulls[key] = None
        self._stand_in_pulls[key] = None
        self._in_outage[key] = None
        return Admitted(request)

    def admit_to_list(self, request: Request, failure: UnavailableError) -> None:
        """Let the registry's last answer decide on a list of tags or referrers. Raises `failure`, or a challenge.

        The failed request was not retried, so this authorizes no other request.
        """
        if self.guards(request):
            self._check_grant(request, failure, failure, None)

    def _check_grant(
        self, request: Request, failure: UnavailableError, error: SourceError, inherited: UnansweredError | None
    ) -> None:
        client = self.clients.of(request)
        repository = request.repository
        rule = self._policy().of(repository.registry)
        if rule.refused is Refused.KEEP:
            self._grants.take_back(repository, client.hashes)
        if (
            repository in self.open
            # A tenant can cause a rate limit or an error, so only silence opens a repository to all.
            or (rule.unreachable is Unreachable.OPEN and isinstance(failure, OutageError))
            or self._grants.last(repository, [NODES])
            or self._is_job(request)
            or self._has_grant(repository, client)
            or (client.shown is Shown.TOKEN and self._is_among(self._pulls, repository, client))
        ):
            return
        if client.shown is Shown.UNCHALLENGED and self._grants.has_password(repository):
            self._challenges[repository] = self.clients.challenge(repository, None)
            raise self.clients.challenge(repository, inherited)
        log.warning("%s is not served without its registry, which has not accepted this client", repository)
        raise error from error.__cause__

    def is_in_outage(self, repository: Repository, client: Client) -> bool:
        """Whether a grant has just admitted this client, so that its next login need not wait again."""
        return self._is_among(self._in_outage, repository, client)

    def _is_job(self, request: Request) -> bool:
        """Whether the runtime pulls for a prefetch job to which the operator has given a login."""
        return self._upstream.prefetch_logins.has_login(request)

    def _has_grant(self, repository: Repository, client: Client) -> bool:
        return client.shown is Shown.PASSWORD and self._is_known(repository, client) is True

    def _is_among(self, admitted: TTLCache[Hashable, None], repository: Repository, client: Client) -> bool:
        if client.shown is Shown.PASSWORD and self._is_known(repository, client) is False:
            return False
        return (repository, client.hashes[0]) in admitted

    def _is_known(self, repository: Repository, client: Client) -> bool | None:
        """Look up a password's grant. Every use of a password comes here, so that each guess is counted."""
        if self._guesses.are_used_up(repository):
            return False
        last = self._grants.last(repository, client.hashes)
        if not last and self._grants.has_password(repository):
            self._guesses.add(repository, client.hashes[0])
        return last

    # What the registry said.

    def login_refused(self, repository: Repository, client: Client) -> None:
        """Record that the registry or its token server has refused a client."""
        if self._policy().of(repository.registry).refused is Refused.KEEP:
            return
        for admitted in self._pulls, self._stand_in_pulls, self._in_outage:
            admitted.pop((repository, client.hashes[0]), None)
        if client.shown is Shown.PASSWORD:
            self._grants.refuse(repository, client.hashes)

    def download_refused(self, request: Request, refusal: RefusedError) -> None:
        """Record that the registry has refused an admitted request, which may show that it has become private."""
        if request.kind is Kind.MANIFEST and request.repository in self.open:
            self._refused(request, self.clients.of(request), refusal)

    def download_served(self, request: Request) -> None:
        """Record that an admitted request was served. A login may have got it from a repository that is now private."""
        is_public = request.repository in self.open and not self.open.is_unchecked(request.repository)
        if is_public and request.kind is Kind.MANIFEST and request.authorization:
            self._public.check_if_new(request)

    async def _spares_grant(self, request: Request, client: Client, refusal: RefusedError, login_age_s: float) -> bool:
        """Whether a client with a grant was refused only for an old token, or only for one blocked image."""
        if request.kind is not Kind.MANIFEST or refusal.status not in _DENIED or not self.guards(request):
            return False
        if not self._has_grant(request.repository, client):
            return False
        if refusal.status == 401:
            return login_age_s > FRESH_TOKEN_S
        return bool(await self._upstream.shows_tags(request, needs_proof=True))

    def _accepted(self, request: Request, client: Client, digest: Digest) -> None:
        repository = request.repository
        if self.open.is_unchecked(repository):
            return
        # No server has seen a stand-in, so that request was anonymous.
        is_anonymous = request.authorization is None or is_stand_in(request.authorization)
        if request.kind is Kind.MANIFEST and (is_anonymous or client.shown is Shown.ANONYMOUS):
            self._grants.allow(repository, [ANYBODY], client.since)
        elif request.kind is Kind.MANIFEST:
            # podman sends its password only to a registry that answers, so it could not use a grant in an outage.
            if client.shown is Shown.PASSWORD and repository not in self.open and not request.all_or_nothing:
                self._grants.allow(repository, client.hashes, client.since)
            self._public.served_to_login(request.by_digest(digest))
        if self.guards(request):
            # Some caches find a blob under any name, so a public base layer would admit to the private ones.
            if request.kind is Kind.MANIFEST or self._has_grant(repository, client):
                self._pulls[repository, client.hashes[0]] = None
            self._in_outage.pop((repository, client.hashes[0]), None)

    def _refused(self, request: Request, client: Client, refusal: RefusedError) -> None:
        repository = request.repository
        if client.shown is Shown.AGENT or self.open.is_unchecked(repository):
            return
        if refusal.status == 404 and request.kind is Kind.MANIFEST and repository in self.open:
            self._public.not_found(request)
        if refusal.status not in _DENIED:
            return
        has_seen_login = not (isinstance(refusal, LoginMissingError) or is_stand_in(request.authorization))
        if repository in self.open:
            self._public.refused(request, refusal)
        elif client.shown is Shown.UNCHALLENGED and refusal.has_challenge:
            self._challenges[repository] = refusal
        elif request.kind is Kind.MANIFEST and has_seen_login:
            self.login_refused(repository, client)

    def _keeps(self, repository: Repository, refusal: RefusedError) -> bool:
        is_kept = self._policy().of(repository.registry).refused is Refused.KEEP
        return is_kept and not isinstance(refusal, LoginMissingError)
