"""Finds out which repositories are public, and whether a public image is blocked.

Only an anonymous request shows that, and many clients send a login for public images too. So the agent repeats a
request anonymously (`mirror.upstream.anonymous`), and publishes the answer as the grant for `ANYBODY`. It does so in
the background:

- after a login has got a manifest, if the last answer is old, or if a public repository has a new manifest;
- after a public repository has refused a client or the report of a pull, and at most once a minute after a 404;
- for each stored repository without an answer of today, which covers images from before the agent;
- for each stored repository whose answer may depend on a login that the agent has just lost or got.

Nodes wait a random time first, and the first answer spares the others their requests.

**A pull by digest** of a public image would never reach the registry. So it waits up to `WAIT_S` for the same request,
and a refusal is passed on. The answer is advertised, also if it comes late: `B<hash>` for `YES_S` after a yes, and
`b<hash>` for `BLOCKED_S` after a refusal. The hash covers the repository and the digest.

The same task checks which private repositories the nodes' own identity may pull from. Those are open in an outage,
because the kubelet gives that identity to every pod.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.core.background_tasks import BackgroundTasks
from mirror.core.content.source import Request
from mirror.core.errors import Code, RefusedError, SourceError, error_body
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import ACCEPT, Digest, Kind
from mirror.p2p.cluster.grants import ANYBODY, HAS_LOGIN, NODES, RENEWAL_S, REPOSITORIES_MAX
from mirror.p2p.cluster.keys import content_key, is_advertised
from mirror.pull.policy import Refused
from mirror.upstream.anonymous import Visibility, ask_anonymously
from mirror.upstream.challenge import Challenge, read_claims
from mirror.upstream.error_responses import causes

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Hashable
    from contextlib import AbstractAsyncContextManager

    from cachetools import TTLCache

    from gossip import Node
    from mirror.core.oci import Reference, Repository
    from mirror.p2p.cluster.links import Links
    from mirror.pull.access.open_repositories import OpenRepositories
    from mirror.upstream.anonymous import RuntimeToken
    from mirror.upstream.source import Upstream

    NodeLogin = Callable[[Repository], AbstractAsyncContextManager[str | None]]
    """Yields an Authorization header for the nodes' own identity, or None if it has no login for the repository."""

WAIT_S: Final = 2.0
"""How long a pull of a public image by digest waits for the registry."""
YES_S: Final = 60.0
"""How long the cluster serves a public digest without asking again."""
BLOCKED_S: Final = 3600.0
"""How long a refused digest stays refused while its registry is slow or down."""
KEYS_MAX: Final = 256
"""The maximum number of these answers that an agent advertises. The oldest is withdrawn first."""
PULL_S: Final = 600.0
"""How long a runtime's GET of a manifest counts as part of the pull that it began with a HEAD."""
PODMAN_PULL_S: Final = 3.0
"""How long podman's GET of a manifest counts as part of the pull that it began with a request for a tag.

It is short, because podman begins a pull by digest with a GET too.
"""
JUST_ANSWERED_S: Final = 3.0
"""An answer for a repository that is this recent belongs to the same pull, and is not checked again."""
AFTER_MANIFESTS_S: Final = 2.0
"""The pause before a check for a new manifest. At once, it would take the connection that the pull needs next."""
PAUSE_S: Final = 60.0
"""The pause after a check, before the next one for a repository that still has no recent answer."""
STORED_S: Final = 86400.0
"""The age at which the answer for a stored repository is renewed without any pull."""
STORED_RETRY_S: Final = 600.0
"""How often the stored repositories are reviewed, and how long after a check without an answer the next one follows."""
SPREAD_S: Final = 0.05
"""The longest wait before a check, for each member. The whole wait is at most `SPREAD_S_MAX`."""
SPREAD_S_MAX: Final = 20.0
CHECKS_MAX: Final = 256
"""The maximum number of running checks. Clients could otherwise name endless digests."""

_YES: Final = b"B"
_BLOCKED: Final = b"b"


class _Login(NamedTuple):
    """Whether this agent has a login for a repository, and when it noticed the last change."""

    exists: bool
    since: float


_UNCHANGED: Final = _Login(exists=True, since=-inf)
"""Assumed before the first review, because an agent that starts without a login may have just lost it."""


class PublicRepositories:
    """Runs the checks that the module describes. The owner must call `aclose`."""

    def __init__(
        self,
        node: Node,
        upstream: Upstream,
        links: Links,
        open_repositories: OpenRepositories,
        rng: random.Random,
        *,
        runtime_token: RuntimeToken,
    ) -> None:
        self._runtime_token = runtime_token
        self._node = node
        self._upstream = upstream
        self._links = links
        self._open = open_repositories
        self._grants = open_repositories.grants
        self._policy = open_repositories.policy
        self._rng = rng
        self._tasks = BackgroundTasks()
        self._running: dict[tuple[Repository, Reference | None], asyncio.Task[RefusedError | None]] = {}
        self._paused: TTLCache[Hashable, None] = expiring_cache(PAUSE_S)
        self._pulls: TTLCache[Hashable, None] = expiring_cache(PULL_S)  # both by repository
        self._podman_pulls: TTLCache[Hashable, None] = expiring_cache(PODMAN_PULL_S)
        self._expiries: dict[bytes, asyncio.TimerHandle] = {}  # by advertised key, the oldest first

    async def aclose(self) -> None:
        """Cancel the running checks."""
        await self._tasks.aclose()
        for timer in self._expiries.values():
            timer.cancel()

    # Pulls by digest.

    async def check_pull(self, request: Request, *, is_download: bool) -> None:
        """Raise `RefusedError` if the registry blocks a manifest that the cluster would serve."""
        repository = request.repository
        if request.kind is not Kind.MANIFEST or (is_download and self._continues_pull(request)):
            return
        if not is_download:
            self._pulls[repository] = None
        wanted = _hash(repository, request.digest)
        if not is_advertised(self._node, content_key(request.digest)) or is_advertised(self._node, _YES + wanted):
            return
        if self._keeps(repository):
            return
        health = self._upstream.condition
        if not health.is_down(repository.registry) and (check := self._start_for_pull(request)):
            await asyncio.wait([check], timeout=WAIT_S)
            if check.done() and not check.cancelled() and (refusal := check.result()):
                raise RefusedError(refusal.status, refusal.headers, refusal.body)
        if is_advertised(self._node, _BLOCKED + wanted) and not is_advertised(self._node, _YES + wanted):
            body = error_body(Code.DENIED, f"{repository.registry} last refused {request.digest}")
            raise RefusedError(403, (("Content-Type", "application/json"),), body)

    def tag_resolved(self, request: Request) -> None:
        """Record that a pull by tag has begun, so that its downloads of manifests need no check."""
        pulls = self._podman_pulls if request.all_or_nothing else self._pulls
        pulls[request.repository] = None

    def _continues_pull(self, request: Request) -> bool:
        pulls = self._podman_pulls if request.all_or_nothing else self._pulls
        return request.repository in pulls

    def _start_for_pull(self, request: Request) -> asyncio.Task[RefusedError | None] | None:
        key = request.repository, request.reference
        if key not in self._running and len(self._running) < CHECKS_MAX:
            self._running[key] = self._tasks.start(self._check(request, is_pull=True))
            self._running[key].add_done_callback(lambda _: self._running.pop(key))
        return self._running.get(key)

    # Checks in the background.

    def served_to_login(self, request: Request) -> None:
        """Check a repository, if that is due after the registry has served a manifest to a client with credentials."""
        repository = request.repository
        is_public = self._grants.last(repository, [ANYBODY])
        if is_public and read_claims(request.authorization or "").get("sub") == "":
            # Docker Hub and Harbor show in a token that it is anonymous.
            self._grants.allow(repository, [ANYBODY], asyncio.get_running_loop().time())
        elif not (is_public and self.check_if_new(request)) and repository not in self._paused:
            self._start(request, RENEWAL_S, exists=True)

    def check_if_new(self, request: Request) -> bool:
        """Check a public repository if no node has the manifest that a login has just got, and return whether so."""
        is_new = not is_advertised(self._node, content_key(request.digest))
        if is_new:
            self._start(request, JUST_ANSWERED_S, AFTER_MANIFESTS_S, exists=True)
        return is_new

    def copies(self, request: Request) -> None:
        """Let `check_stored` cover an image that the agent copies, for which the runtime gets no record."""
        self._links.note_image(request.repository, request.digest)

    def refused(self, request: Request, refusal: RefusedError) -> None:
        """Check a public repository that has refused a client. A first challenge for a token says nothing."""
        is_first_challenge = request.authorization is None and Challenge.find(refusal.headers) is not None
        if not is_first_challenge:
            self._start_after_answer(request)

    def report_refused(self, request: Request, refusal: RefusedError) -> None:
        """Check a public repository that has refused the report of a pull (`mirror.pull.retention`)."""
        if not self._grants.last(request.repository, [ANYBODY]):
            return
        if refusal.status == 404:
            self._start(request, PAUSE_S)
        else:
            self._start_after_answer(request)

    def not_found(self, request: Request) -> None:
        """Check a public repository after a 404, with which some registries hide a private one from a token."""
        if request.authorization:
            stored = self._links.images.get(request.repository)  # it says more than a name that may be mistyped
            self._start(request.by_digest(stored) if stored else request, PAUSE_S)

    async def check_stored(self, node_login: NodeLogin | None) -> None:
        """Check the repositories that this node has images of, until cancelled."""
        tried: TTLCache[Hashable, None] = expiring_cache(STORED_RETRY_S, 3 * REPOSITORIES_MAX)
        logins: dict[Repository, _Login] = {}
        while True:
            self._links.has_new_images.clear()
            await self._spread()
            images = list(self._links.images.items())
            self._rng.shuffle(images)  # so that nodes with the same images check different ones
            for repository, digest in images:
                if self._open.is_unchecked(repository) or not self._policy().mirrors(repository, digest):
                    continue
                if (repository, HAS_LOGIN) not in tried:
                    tried[repository, HAS_LOGIN] = None
                    logins[repository] = await self._review_login(repository, digest, logins.get(repository))
                is_due = self._is_stale(repository, logins.get(repository, _UNCHANGED))
                if is_due and (repository, ANYBODY) not in tried and (repository, None) not in self._running:
                    tried[repository, ANYBODY] = None
                    await self._check(Request(repository, Kind.MANIFEST, digest))
                is_due = self._grants.age_s(repository, [NODES]) > STORED_S and repository not in self._open
                if node_login and is_due and (repository, NODES) not in tried:
                    tried[repository, NODES] = None
                    await self._check_nodes(repository, digest, node_login)
            logins = {each: login for each, login in logins.items() if each in self._links.images}
            with suppress(TimeoutError):
                async with asyncio.timeout(STORED_RETRY_S + 1):
                    await self._links.has_new_images.wait()

    async def _review_login(self, repository: Repository, digest: Digest, last: _Login | None) -> _Login:
        now = asyncio.get_running_loop().time()
        has_login = await self._upstream.has_login(Request(repository, Kind.MANIFEST, digest))
        if has_login:
            self._grants.allow(repository, [HAS_LOGIN], now, STORED_S)
        last = last or _UNCHANGED
        return last if last.exists == has_login else _Login(has_login, now)

    def _is_stale(self, repository: Repository, login: _Login) -> bool:
        """Whether the answer for `ANYBODY` is a day old, or may have changed with this agent's login."""
        age_s = self._grants.age_s(repository, [ANYBODY])
        had_login = self._grants.age_s(repository, [HAS_LOGIN]) < 2 * STORED_S  # it is renewed only once a day
        if had_login and login.exists != (repository in self._open) and not self._keeps(repository):
            return age_s > min(asyncio.get_running_loop().time() - login.since, STORED_S)
        return age_s > STORED_S

    def _start_after_answer(self, request: Request) -> None:
        pause_s = JUST_ANSWERED_S - self._grants.age_s(request.repository, [ANYBODY])
        self._start(request, 0.0, max(pause_s, 0.0))

    def _start(self, request: Request, age_s_max: float, pause_s: float = 0.0, *, exists: bool = False) -> None:
        repository = request.repository
        key = repository, None
        is_due = self._grants.age_s(repository, [ANYBODY]) >= age_s_max

        async def check() -> None:
            began_at = asyncio.get_running_loop().time()
            await asyncio.sleep(pause_s)
            await self._spread()
            if self._grants.age_s(repository, [ANYBODY]) >= asyncio.get_running_loop().time() - began_at:
                await self._check(request, exists=exists)

        if key not in self._running and len(self._running) < CHECKS_MAX and is_due:
            self._paused[repository] = None
            self._running[key] = self._tasks.start(check())
            self._running[key].add_done_callback(lambda _: self._running.pop(key))

    async def _spread(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, min(SPREAD_S * len(self._node.members()), SPREAD_S_MAX)))

    async def _check(self, cause: Request, *, is_pull: bool = False, exists: bool = False) -> RefusedError | None:
        """Repeat a request anonymously, and publish the answer. Return the refusal if its manifest is blocked.

        `exists` means that a login has just got the manifest, so that a 404 can only hide it.
        """
        asked_at = asyncio.get_running_loop().time()
        repository = cause.repository
        reference = cause.reference
        request = Request(repository, Kind.MANIFEST, reference, accept=ACCEPT)
        # Ask the hosts that the client would ask, with its User-Agent, because some hosts admit only known ones.
        request = replace(request, all_or_nothing=cause.all_or_nothing, user_agent=cause.user_agent)
        may_be_deleted = bool(self._grants.last(repository, [ANYBODY])) and not exists
        visibility, refusal = await ask_anonymously(
            self._upstream, request, self._runtime_token, may_be_deleted=may_be_deleted
        )
        if visibility is Visibility.PUBLIC:
            self._grants.allow(repository, [ANYBODY], asked_at, RENEWAL_S if is_pull else 0.0)
            if is_pull and isinstance(reference, Digest):
                wanted = _hash(repository, reference)
                self._withdraw((_YES if refusal else _BLOCKED) + wanted)
                self._advertise(_BLOCKED + wanted if refusal else _YES + wanted, BLOCKED_S if refusal else YES_S)
        elif visibility is Visibility.PRIVATE and not (self._keeps(repository) and repository in self._open):
            self._grants.refuse(repository, [ANYBODY])
        return refusal

    async def _check_nodes(self, repository: Repository, digest: Digest, node_login: NodeLogin) -> None:
        asked_at = asyncio.get_running_loop().time()
        async with node_login(repository) as header:
            if header is None:
                return
            try:
                await self._upstream.confirm(
                    Request(repository, Kind.MANIFEST, digest, accept=ACCEPT, authorization=header)
                )
            except (SourceError, TimeoutError) as error:
                # A 404 says nothing about the identity, because lifecycle rules delete images that nodes still have.
                is_refused = any(isinstance(each, RefusedError) and each.status in {401, 403} for each in causes(error))
                if is_refused and not self._keeps(repository):
                    self._grants.refuse(repository, [NODES])
            else:
                self._grants.allow(repository, [NODES], asked_at)

    def _keeps(self, repository: Repository) -> bool:
        return self._policy().of(repository.registry).refused is Refused.KEEP

    def _advertise(self, key: bytes, seconds: float) -> None:
        if timer := self._expiries.pop(key, None):
            timer.cancel()
        if len(self._expiries) >= KEYS_MAX:
            self._withdraw(next(iter(self._expiries)))
        self._expiries[key] = asyncio.get_running_loop().call_later(seconds, self._withdraw, key)
        self._node.add(key)

    def _withdraw(self, key: bytes) -> None:
        if timer := self._expiries.pop(key, None):
            timer.cancel()
            self._node.remove(key)


def _hash(repository: Repository, digest: Digest) -> bytes:
    return blake2b(f"{repository} {digest}".encode(), digest_size=16, usedforsecurity=False).digest()
