"""Records what the registry's answers to clients prove (`mirror.pull.access.proof`).

| the registry's answer | the password's grant |
|---|---|
| 401 for the password as such | is suspended for all repositories of that registry, until one accepts it again |
| 401, 403 or 404 for all images of the repository | ends for that repository |
| 403 or 404 for single images, or 404 and a refused list of tags | stays |
| 403 for everything from one node, also for `/v2/` | stays |

A password's first yes may be for an image that every client gets. So the agent asks for that image anonymously, and
withdraws the grant if it is served. In a repository that is known to have such images, the grant waits for that answer.
"""

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.core.content.source import Request
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Digest, Kind
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.pull.access.admissions import PULL_S
from mirror.pull.access.clients import Shown
from mirror.pull.access.inquiry import Inquiry
from mirror.pull.access.proof import Asker, Evidence, Fact, Proof, Scope, prove
from mirror.pull.policy import Refused
from mirror.upstream.challenge import has_no_user, is_stand_in
from mirror.upstream.error_responses import LoginMissingError
from mirror.upstream.hangs import made_up_tag

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from cachetools import TTLCache

    from mirror.core.errors import RefusedError
    from mirror.core.oci import Repository
    from mirror.pull.access.admissions import Admissions
    from mirror.pull.access.clients import Client
    from mirror.pull.access.open_here import OpenHere
    from mirror.pull.access.public import PublicRepositories
    from mirror.upstream.source import Upstream
    from mirror.upstream.token_request import TokenRequest

FRESH_TOKEN_S: Final = 30.0
"""The age up to which a 401 for a token counts against its password. An older token may just have expired."""

_ASKERS: Final = {Shown.PASSWORD: Asker.PASSWORD, Shown.TOKEN: Asker.TOKEN}


class Answers:
    """`is_linked` returns whether any node has an object for a repository."""

    def __init__(
        self,
        upstream: Upstream,
        open_here: OpenHere,
        admissions: Admissions,
        public: PublicRepositories,
        is_linked: Callable[[Repository, Digest], bool],
    ) -> None:
        self._upstream = upstream
        self._open = open_here
        self._grants = open_here.grants
        self._admissions = admissions
        self._public = public
        self._is_linked = is_linked
        # By repository and client: the images on which a new admission rests, while they are being checked.
        self._unproven: TTLCache[Hashable, set[Digest]] = expiring_cache(PULL_S)

    def accepted(self, request: Request, client: Client, digest: Digest, *, is_download: bool) -> None:
        """Record that the registry has served a request with the object `digest`."""
        repository = request.repository
        if self._open.everywhere.is_unchecked(repository):
            return
        is_manifest = request.kind is Kind.MANIFEST
        login = request.trace.agent_login
        # No server has seen a stand-in, so that request was anonymous.
        header = request.authorization
        is_anonymous = header is None or is_stand_in(header) or client.shown is Shown.ANONYMOUS
        node = self._open.credentials.without_password(repository, login)
        if is_manifest and (login or is_anonymous):
            is_restricted = self._open.is_restricted(repository, node)
            proof = prove(Evidence(asker=Asker.ANONYMOUS, status=200, is_restricted=is_restricted))
            assert isinstance(proof, Proof)
            self._open.record(repository, node, digest, proof, since=client.since)
        elif not is_anonymous and client.shown is not Shown.AGENT and repository not in self._open:
            self._admit(request.by_digest(digest), client, is_download=is_download)
        if is_manifest and (ANYBODY not in node or not is_anonymous):
            self._public.served_to_login(request.by_digest(digest), is_nodes=bool(login) or is_anonymous)

    async def refused(self, request: Request, client: Client, refusal: RefusedError, login_age_s: float) -> Fact:
        """Record that the registry has refused a request, and return what that proves."""
        repository = request.repository
        if client.shown is Shown.AGENT or self._open.everywhere.is_unchecked(repository):
            return Fact.NOTHING
        self._public.refused(request, refusal)
        if repository in self._open:
            return Fact.NOTHING
        seen = self._evidence(repository, client, refusal.status)
        can_log_in = client.shown is Shown.UNCHALLENGED and refusal.has_challenge
        is_unseen = can_log_in or isinstance(refusal, LoginMissingError) or is_stand_in(request.authorization)
        seen = replace(
            seen,
            asker=Asker.NOT_YET if is_unseen else seen.asker,
            is_blob=request.kind is Kind.BLOB,
            is_linked=isinstance(request.reference, Digest) and self._is_linked(repository, request.reference),
            token_is_old=login_age_s > FRESH_TOKEN_S,
            token_is_anonymous=has_no_user(request.authorization),
        )
        proof = await Inquiry(self._upstream, request, self._public.is_public).conclude(seen)
        self._apply(repository, client, proof)
        return proof.fact

    async def token_refused(self, repository: Repository, client: Client, asked: TokenRequest, status: int) -> None:
        """Record that the token server has refused a client's login."""
        request = Request(repository, Kind.MANIFEST, made_up_tag(), user_agent=asked.user_agent or "")
        seen = replace(self._evidence(repository, client, status), at_token_server=True)
        self._apply(repository, client, await Inquiry(self._upstream, request, token_request=asked).conclude(seen))

    def login_refused(self, repository: Repository, client: Client) -> None:
        """Record a 401 for a login that names no repository."""
        proof = prove(replace(self._evidence(repository, client, 401), at_token_server=True, rejects_password=True))
        assert isinstance(proof, Proof)
        self._apply(repository, client, proof)

    def _evidence(self, repository: Repository, client: Client, status: int) -> Evidence:
        grants = self._grants
        is_password = client.shown is Shown.PASSWORD
        if status == 404:  # a grant can then admit the client
            has_grant = self._admissions.has_grant(repository, client)
        else:
            has_grant = is_password and bool(grants.last(repository, client.hashes))
        may_be_revoked = is_password and status == 401 and not grants.is_suspended(repository, client.hashes)
        return Evidence(
            asker=_ASKERS.get(client.shown, Asker.ANONYMOUS),
            status=status,
            has_grant=has_grant,
            has_any_grant=may_be_revoked and not self._keeps(repository) and grants.has_any_yes(client.hashes),
        )

    def _apply(self, repository: Repository, client: Client, proof: Proof) -> None:
        if proof.fact is Fact.DELETED:
            self._admissions.begin(repository, client)
        elif proof.fact is Fact.DENIED and not self._keeps(repository):
            if proof.scope is Scope.REGISTRY:
                self._grants.suspend(repository, client.hashes)
            self._end(repository, client)

    def _admit(self, request: Request, client: Client, *, is_download: bool) -> None:
        """Record a yes for a client with credentials."""
        repository = request.repository
        key = repository, client.hashes[0]
        is_blob = request.kind is Kind.BLOB
        has_grant = client.shown is Shown.PASSWORD and bool(self._grants.last(repository, client.hashes))
        is_for_all = None if is_blob else self._open.image_answer(repository, request.digest)
        is_admitted = has_grant or (is_download and self._admissions.is_pulling(repository, client))
        is_proven = is_admitted and (is_download or key not in self._unproven)
        if not (is_blob or is_proven) and is_for_all is None:
            if check := self._public.check_image(request):
                self._unproven.setdefault(key, set()).add(request.digest)
                check.add_done_callback(partial(self._settle, request, client))
            is_for_all = self._open.is_mixed(repository)
        elif is_for_all is False:
            self._unproven.pop(key, None)
        seen = Evidence(asker=_ASKERS[client.shown], status=200, is_blob=is_blob, is_for_all=bool(is_for_all))
        if prove(seen) == Proof(Fact.ALLOWED):
            self._grant(request, client)
        elif has_grant:
            self._admissions.begin(repository, client)

    def _settle(self, request: Request, client: Client, _check: object) -> None:
        repository = request.repository
        key = repository, client.hashes[0]
        images = self._unproven.get(key, set())
        if request.digest not in images:
            return
        images.remove(request.digest)
        is_for_all = self._open.image_answer(repository, request.digest)
        if not is_for_all:
            del self._unproven[key]
        if is_for_all is False:
            self._grant(request, client)
        elif is_for_all and not images:
            self._end(repository, client)

    def _grant(self, request: Request, client: Client) -> None:
        # podman sends its password only to a registry that answers, so it could not use a grant in an outage.
        if client.shown is Shown.PASSWORD and not request.all_or_nothing:
            self._grants.allow(request.repository, client.hashes, client.since)
        self._admissions.begin(request.repository, client)

    def _end(self, repository: Repository, client: Client) -> None:
        self._admissions.end(repository, client)
        self._unproven.pop((repository, client.hashes[0]), None)
        if client.shown is Shown.PASSWORD:
            self._grants.refuse(repository, client.hashes)

    def _keeps(self, repository: Repository) -> bool:
        return self._open.policy().of(repository.registry).refused is Refused.KEEP
