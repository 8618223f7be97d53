"""Serves a stored object only under a name that it belongs to, so that a private object cannot leak under another.

A client chooses the repository in its request. It could ask for a private layer under a public image's name, or under
that of its own registry, which accepts everything. So an object is served only if one of these holds:

- Some node links it to the requested repository (`mirror.p2p.cluster.links`).
- This node has it from an open repository, so that it is no secret.

A refused object counts as not stored, and the request goes on to another node or the registry. The check applies to the
client listener and the peer listener. Running downloads apply the same rule (`may_share`).

A digest that the cluster is just downloading for the first time can start under another name of the same registry, if
both repositories are public.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import Digest

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from mirror.core.content.source import Content, Request
    from mirror.core.oci import Descriptor, Repository
    from mirror.p2p.cluster.links import Links
    from mirror.pull.access.open_repositories import OpenRepositories
    from mirror.stores import Store

EMPTY: Final = frozenset(
    {Digest.parse("sha256:4f4fb700ef54461cfa02571ae0db9a0dc1e0cdb5577484a6d75e68dc38e8acc1"), Digest.of(b"{}")}
)
"""BuildKit's empty layer and the empty config of artifacts. They are no secret, so they are served under any name."""


class Provenance:
    """Wraps a store, and applies the module's rule. Its methods raise `UnavailableError` if origins are unreadable."""

    def __init__(self, store: Store, links: Links, open_repositories: OpenRepositories) -> None:
        self._store = store
        self._links = links
        self._open = open_repositories

    @property
    def keeps(self) -> bool:
        """Whether the store keeps the objects that pass through the agent."""
        return self._store.keeps

    async def resolve(self, request: Request) -> Descriptor:
        """Describe a stored object, if the request may have it."""
        descriptor = await self._store.resolve(request)
        await self._check(request.repository, descriptor.digest)
        return descriptor

    async def open(self, request: Request) -> Content:
        """Open a stored object, if the request may have it."""
        content = await self._store.open(request)
        try:
            await self._check(request.repository, content.descriptor.digest)
        except BaseException:
            await content.body.aclose()
            raise
        return content

    async def referring(self, repository: Repository, subject: Digest) -> Mapping[Digest, bytes]:
        """Return the stored referrers of `subject` that came from `repository`."""
        found = await self._store.referring(subject)
        return {digest: data for digest, data in found.items() if repository in await self._store.origins(digest)}

    def is_linked(self, repository: Repository, digest: Digest) -> bool:
        """Whether every holder of an object serves it under a repository's name, wherever that holder has it from."""
        return digest in EMPTY or self._open.policy().is_all_open or self._links.has(repository, digest)

    async def is_linked_here(self, repository: Repository, digest: Digest) -> bool:
        """Whether the store has an object from a repository. Links follow it later, above all after a start."""
        with suppress(UnavailableError):
            return repository in await self._links.read_again(digest)
        return False

    def may_share(self, origin: Repository, request: Request) -> bool:
        """Whether a request may read an object that is being downloaded from `origin`."""
        return self._allows([origin], request.repository, request.digest)

    async def _check(self, repository: Repository, digest: Digest) -> None:
        if self._allows(self._links.here(digest), repository, digest):
            return
        # The object may have arrived a moment ago.
        if not self._allows(await self._links.read_again(digest), repository, digest):
            raise NotFoundError(f"{digest} is not stored here under {repository}")

    def _allows(self, origins: Collection[Repository], repository: Repository, digest: Digest) -> bool:
        return (
            repository in origins or any(each in self._open for each in origins) or self.is_linked(repository, digest)
        )
