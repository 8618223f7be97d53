"""Asks who may pull the images that this node stores, so that they have outage cover without any pull.

That covers images from before the agent, and notices a changed repository within a day. Two clients are asked for: the
one without a password, and the node's cloud identity. Nodes wait a random time first, and each answer spares the other
nodes with the same credentials their requests.

A cloud identity's answer applies only to its pool. So a node with one also asks about the workloads' images that only
other nodes store, such as that of a CronJob which has never run.

The daily check has the agent's own User-Agent. If a registry refuses that for manifests but not for `/v2/`, the
repository counts as private, and each anonymous pull covers only its own image.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.content.source import Request
from mirror.core.errors import RefusedError, SourceError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Kind, parse_image_name
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.p2p.cluster.grant_table import REPOSITORIES_MAX
from mirror.pull.access.inquiry import Inquiry
from mirror.pull.access.open_here import ABANDONED_S, STORED_S
from mirror.pull.access.proof import Asker, Evidence, Fact
from mirror.pull.policy import Refused
from mirror.upstream.error_responses import causes

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Hashable, Iterable, Sequence

    from cachetools import TTLCache

    from mirror.core.oci import Digest, Reference, Repository
    from mirror.p2p.cluster.links import Links
    from mirror.pull.access.open_here import OpenHere
    from mirror.pull.access.public import PublicRepositories
    from mirror.upstream.source import Upstream

REVIEW_S: Final = 60.0
"""How often the agent looks for repositories that have become mixed (`mirror.pull.access.open_here`)."""
RETRY_S: Final = 600.0
"""How often it looks for old answers, and how long after a check without an answer the next one follows."""
IMAGES_MAX: Final = 16
"""The maximum number of a repository's images in one check. They are chosen at random."""


class StoredRepositories:
    """Keep `run` running.

    `workload_images` returns full names, and `last_digest` the image that the cluster last knew for a reference.
    """

    def __init__(
        self,
        upstream: Upstream,
        links: Links,
        open_here: OpenHere,
        public: PublicRepositories,
        rng: random.Random,
        *,
        workload_images: Callable[[], Iterable[str]],
        last_digest: Callable[[Repository, Reference], Digest | None],
    ) -> None:
        self._workload_images = workload_images
        self._last_digest = last_digest
        self._upstream = upstream
        self._links = links
        self._open = open_here
        self._grants = open_here.grants
        self._credentials = open_here.credentials
        self._public = public
        self._rng = rng
        self._wanted: TTLCache[Hashable, tuple[Repository, Digest]] = expiring_cache(RETRY_S, REPOSITORIES_MAX)
        self._mixed: TTLCache[Hashable, None] = expiring_cache(RETRY_S, REPOSITORIES_MAX)
        self._tried: TTLCache[Hashable, None] = expiring_cache(RETRY_S, 4 * REPOSITORIES_MAX)

    def want(self, repository: Repository, digest: Digest) -> None:
        """Also ask about an image that only other nodes store, because their answer is for other credentials."""
        if repository not in self._wanted:
            self._wanted[repository] = repository, digest
            self.wake()

    def wake(self) -> None:
        """Start the next round now."""
        self._links.has_new_images.set()

    async def run(self) -> None:
        """Check the repositories whose answers are missing or old, until cancelled."""
        elsewhere: set[Repository] = set()
        while True:
            self._links.has_new_images.clear()
            await self._public.spread()
            await self._want_workload_images()
            images = {repository: [digest] for repository, digest in self._wanted.values()}
            arrived = elsewhere.intersection(self._links.images)
            elsewhere = set(images).difference(self._links.images)
            images |= {repository: list(digests) for repository, digests in self._links.images.items()}
            for repository in self._rng.sample(list(images), len(images)):  # so that nodes check different ones
                digests = self._rng.sample(images[repository], len(images[repository]))
                is_mirrored = self._open.policy().mirrors(repository, digests[0])
                if is_mirrored and not self._open.everywhere.is_unchecked(repository):
                    await self._review(repository, digests)
                    # A pod may have pulled the image because its pool has got the permission since it was refused.
                    if repository in arrived and await self._open.identity_answer(repository) is False:
                        await self._check_identity(repository, digests[:IMAGES_MAX], age_s_max=0)
                await asyncio.sleep(0)
            with suppress(TimeoutError):
                async with asyncio.timeout(REVIEW_S):
                    await self._links.has_new_images.wait()

    async def _want_workload_images(self) -> None:
        for name in self._workload_images() if self._credentials.provider else ():
            repository, reference = parse_image_name(name)
            is_known = repository in self._wanted or repository in self._links.images
            is_needed = not is_known and self._credentials.has_identity(repository)
            if is_needed and (digest := self._last_digest(repository, reference)):
                self._wanted[repository] = repository, digest
            await asyncio.sleep(0)

    async def _review(self, repository: Repository, digests: Sequence[Digest]) -> None:
        first = Request(repository, Kind.MANIFEST, digests[0])
        if self._takes_turn(repository):
            await self._credentials.refresh(repository)
            if self._open.age_s(repository) > STORED_S and not self._public.is_checking(repository):
                await self._public.check(first, further=digests[1:IMAGES_MAX])
        if repository in self._open:
            return
        # The identity has its own turn, because the node's pool and the provider's user become known after the start.
        identities = await self._credentials.identities(repository)
        if identities and self._takes_turn((repository, identities[0])):
            await self._check_identity(repository, digests[:IMAGES_MAX], age_s_max=STORED_S)
        clients = [[ANYBODY], *self._credentials.own(repository)]
        was_open = any(self._grants.closed_s(repository, each) < ABANDONED_S for each in clients)
        if not (is_mixed := self._open.is_mixed(repository)) and not was_open:
            return
        # The first open image may mean that the whole repository has become public, so earlier refusals are repeated.
        age_s_max = REVIEW_S if is_mixed and repository not in self._mixed else STORED_S
        if is_mixed:
            self._mixed[repository] = None
        for digest in digests:
            if self._open.is_image_due(repository, digest, age_s_max) and self._takes_turn((repository, digest)):
                await self._public.check(first.by_digest(digest))
        if self._open.may_reopen(repository) and self._takes_turn((repository, None)):
            await self._public.check(first, further=digests[1:IMAGES_MAX])

    def _takes_turn(self, key: Hashable) -> bool:
        is_due = key not in self._tried
        if is_due:
            self._tried[key] = None
        return is_due

    async def _check_identity(self, repository: Repository, digests: Sequence[Digest], *, age_s_max: float) -> None:
        provider = self._credentials.provider
        identities = await self._credentials.identities(repository)
        if not (provider and identities) or self._grants.age_s(repository, identities[0]) < age_s_max:
            return
        asked_at = asyncio.get_running_loop().time()
        fact = Fact.NOTHING
        async with provider.of_nodes(repository) as header:
            # An image that every client gets says nothing about the identity.
            private = (each for each in digests if header and not self._open.image_answer(repository, each))
            for digest in private:
                status, fact = await self._ask_as_identity(repository, digest, header)
                if status != 404:
                    break
        for each in identities:
            if fact in {Fact.ALLOWED, Fact.BLOCKED}:
                self._grants.allow(repository, each, asked_at)
            elif fact is Fact.DENIED and self._open.policy().of(repository.registry).refused is not Refused.KEEP:
                self._grants.refuse(repository, each)

    async def _ask_as_identity(self, repository: Repository, digest: Digest, header: str | None) -> tuple[int, Fact]:
        request = Request(repository, Kind.MANIFEST, digest, authorization=header)
        status = 200
        try:
            await self._upstream.confirm(request)
        except (SourceError, TimeoutError) as error:
            status = next((each.status for each in causes(error) if isinstance(each, RefusedError)), 0)
        proof = await Inquiry(self._upstream, request).conclude(Evidence(asker=Asker.IDENTITY, status=status))
        return status, proof.fact
