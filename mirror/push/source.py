"""Serves pulls of pushed images.

The rest of the agent treats the holders of a pushed image as its registry. So nodes that pull it at the same time share
one transfer, and a node that has pulled it serves it, as with any other image.

The *catalog* is the gossiped list of pushed names with their digests (`mirror.push.catalog`). A node's *push directory*
holds its copies of pushed images, separately from the store.

A pull of a pushed name follows three rules:

- A tag is resolved from the catalog, without a cache.
- An object is served only if some node has it in its push directory. So a client cannot use a pushed name to read a
  blob of another registry, or to pull a removed image that a runtime still has.
- A client gets a manifest only from a repository that has it. `mirror.push.repositories` lists the exceptions.
"""

from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

import orjson

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.listings import Listing
from mirror.core.content.source import FirstOf, Request
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import OCI_INDEX, Digest, InvalidDigestError, InvalidReferenceError, Kind, Repository, Tag
from mirror.pull.oci_api.middleware import names_loopback
from mirror.pull.oci_api.request import read_path, read_registry
from mirror.push.catalog import Name, object_key
from mirror.push.manifests import Manifest
from mirror.push.names import REGISTRY, with_library
from mirror.upstream.source import Upstream

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from starlette.types import ASGIApp, Receive, Scope, Send

    from gossip import Node
    from mirror.core.content.listings import ListingRequest, Lists
    from mirror.core.content.source import Content, Source
    from mirror.core.oci import Descriptor
    from mirror.p2p.cluster.members import Holder, Index, Target
    from mirror.push.replica import Replica


class Registries:
    """The registry names that take pushes: `skvaller.internal`, and the operator's names or patterns.

    `client_port` is the agent's own port.
    """

    def __init__(self, patterns: Collection[str], client_port: int = 0) -> None:
        self.patterns = (REGISTRY, *patterns)
        self._client_port = client_port

    def __contains__(self, registry: object) -> bool:
        return any(registry == pattern or fnmatchcase(str(registry), pattern) for pattern in self.patterns)

    def find(self, repository: Repository) -> Repository | None:
        """Return the pushed repository that a client's name refers to, or None if the name belongs to a real registry.

        Build tools push through a port-forward, and deploy the name that they pushed to, such as
        `localhost:PORT/skvaller.internal/app`. So a prefix like `localhost:PORT/` is removed in two cases:

        - `skvaller.internal` follows it. PORT can then be any port. For another port than the agent's, that needs
          containerd 1.7 and a running agent.
        - PORT is the agent's own. Another port may belong to a real registry, which may well have a repository named
          `docker.io/library/busybox`.
        """
        if repository.registry not in self and names_loopback(repository.registry):
            first, _, rest = repository.name.partition("/")
            if rest and (first == REGISTRY or repository.registry.endswith(f":{self._client_port}")):
                with suppress(InvalidReferenceError):
                    repository = Repository.parse(first, rest)
        return with_library(repository) if repository.registry in self else None


class HolderIndex:
    """An `Index` of the blobs in the members' push directories."""

    def __init__(self, node: Node, cluster: Index) -> None:
        self._node = node
        self._cluster = cluster

    def me(self) -> Target:
        """This node."""
        return self._cluster.me()

    def holders(self, digest: Digest) -> Sequence[Holder]:
        """The other members that have a pushed blob."""
        found = (self.member(member.name) for member in self._node.holders(object_key(digest)))
        return [holder for holder in found if holder is not None]

    def member(self, name: str) -> Holder | None:
        """How to reach a member."""
        return self._cluster.member(name)


class PushedImages:
    """The cluster as a registry: a `Source` and `Lists` over this node's directory and the other `holders`."""

    def __init__(self, registries: Registries, replica: Replica, holders: Source) -> None:
        self.registries = registries
        self.repositories = replica.repositories
        self.directory = replica.directory
        self._reports = replica.reports
        self._commits = replica.commits
        self._copies = FirstOf([replica.directory.reader, holders])

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object. Raises `SourceError`."""
        return await self._copies.resolve(await self.by_digest(request))

    async def open(self, request: Request) -> Content:
        """Open an object. Raises `SourceError`."""
        by_digest = DownloadRequest.of(await self.by_digest(request))
        return await self._copies.open(replace(by_digest, gaps=None))  # not in pieces

    async def by_digest(self, request: Request) -> Request:
        """Return the request with its tag resolved and its credentials removed. Raises `SourceError`."""
        await self._reports.joined.wait()
        name = self.repositories.recorded_as(Name(request.repository, request.reference))
        digest = request.reference
        if isinstance(digest, Tag):
            record = self._reports.catalog.find(name)
            if record is None or record.digest is None:
                raise NotFoundError(f"{name} was not pushed, was removed or has expired; see `skvaller images`")
            # The tag is unavailable if no node that is up has its image. It is also unavailable if gossip knows of a
            # newer push whose record this node lacks, because the older image must not be served then.
            if not self._reports.exists(record.digest) or self._commits.last_push_ms(name) > record.version:
                raise UnavailableError(f"all nodes that hold {name} are down; start one of them or push it again")
            digest = record.digest
        elif not self._reports.exists(digest, request.kind):
            raise NotFoundError(f"{name} was not pushed")
        return replace(request, reference=digest, authorization=None)

    async def in_repository(self, request: Request) -> Request:
        """Like `by_digest`, but a manifest has to be in the request's repository. Raises `SourceError`."""
        found = await self.by_digest(request)
        if request.kind is Kind.MANIFEST:
            is_tag = isinstance(request.reference, Tag)
            if not (is_tag or await self.repositories.can_pull(found.repository, found.digest)):
                raise NotFoundError(f"{found.digest} was not pushed to {found.repository}; see `skvaller images`")
            await self.repositories.learn(found.repository, found.digest)
        return found

    async def list(self, request: ListingRequest) -> Listing:
        """One page of tags, or the referrers of a manifest. Raises `SourceError`."""
        await self._reports.joined.wait()
        if request.subject is None:
            records = self.repositories.records(request.repository)
            tags = {str(each.name.reference) for each in records if isinstance(each.name.reference, Tag)}
            return Listing.of_tags(str(request.repository), tags, request.query)
        entries: list[dict[str, Any]] = []
        for digest in await self.repositories.referrers(request.repository, request.subject):
            data = await self.repositories.read(request.repository, digest)
            entries.append(Manifest.parse(data).as_referrer(digest, len(data)))
        wanted = dict(request.query).get("artifactType")
        entries = [each for each in entries if not wanted or each.get("artifactType") == wanted]
        body = orjson.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries})
        return Listing(OCI_INDEX, body, "artifactType" if wanted else "")


class PushedOrUpstream(Upstream):
    """An `Upstream` that reads from the cluster's pushed images if the request's registry accepts pushes.

    Requests for other registries go to those registries as usual.
    """

    def __init__(self, images: PushedImages, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._images = images

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object."""
        return await (self._images.resolve if self._is_pushed(request) else super().resolve)(request)

    async def authorize(self, request: Request) -> Descriptor:
        """Describe an object if the client is authorized to pull it. Every client may pull a pushed image."""
        return await (self._images.resolve if self._is_pushed(request) else super().authorize)(request)

    async def open(self, request: Request) -> Content:
        """Open an object."""
        return await (self._images.open if self._is_pushed(request) else super().open)(request)

    async def list(self, request: ListingRequest) -> Listing:
        """Get one page of a list."""
        return await (self._images.list if self._is_pushed(request) else super().list)(request)

    async def greet(self, registry: str, authorization: str | None) -> None:
        """Request `/v2/` from a real registry.

        Does nothing for a registry that accepts pushes, which needs no login.
        """
        if registry not in self._images.registries:
            await super().greet(registry, authorization)

    def _is_pushed(self, request: Request | ListingRequest) -> bool:
        return request.repository.registry in self._images.registries


class ForClients:
    """The client port's `Source` and `Lists`.

    - `mirror` serves the objects of real registries, and applies the mirroring rules.
    - `lists` serves the tag lists and referrers of real registries.
    - `pull` fetches a pushed object that is not in this node's push directory. It bypasses the mirroring rules.
    """

    def __init__(self, images: PushedImages, pull: Source, mirror: Source, lists: Lists) -> None:
        self._images = images
        self._pull = pull
        self._mirror = mirror
        self._lists = lists

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object."""
        repository = self._images.registries.find(request.repository)
        if repository is None:
            return await self._mirror.resolve(request)
        request = await self._images.in_repository(replace(request, repository=repository))
        descriptor = await self._images.resolve(request)
        # A pushing client that finds the blob does not upload it. Keep the blob until the client's manifest arrives.
        if request.kind is Kind.BLOB:
            self._images.directory.blobs.touch(descriptor.digest)
        return descriptor

    async def open(self, request: Request) -> Content:
        """Open an object."""
        repository = self._images.registries.find(request.repository)
        if repository is None:
            return await self._mirror.open(request)
        request = await self._images.in_repository(replace(request, repository=repository))
        return await FirstOf([self._images.directory.reader, self._pull]).open(request)

    async def list(self, request: ListingRequest) -> Listing:
        """Get one page of a list."""
        repository = self._images.registries.find(request.repository)
        if repository is None:
            return await self._lists.list(request)
        return await self._images.list(replace(request, repository=repository))


class ForPeers:
    """The peer port's `Source`: this node's push directory for pushed names, and then `others`."""

    def __init__(self, images: PushedImages, others: Source) -> None:
        self._registries = images.registries
        self._directory = images.directory
        self._others = others
        self._both = FirstOf([images.directory.reader, others])

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object.

        A pushed blob is then kept for a while, because the peer's client may skip uploading it.
        """
        descriptor = await self._source(request).resolve(request)
        if request.kind is Kind.BLOB and request.repository.registry in self._registries:
            self._directory.blobs.touch(descriptor.digest)
        return descriptor

    async def open(self, request: Request) -> Content:
        """Open an object."""
        return await self._source(request).open(request)

    def _source(self, request: Request) -> Source:
        is_pushed = request.repository.registry in self._registries and isinstance(request.reference, Digest)
        return self._both if is_pushed else self._others

    def past_slots(self, with_slots: ASGIApp, without: ASGIApp) -> ASGIApp:
        """Return an app that serves this node's pushed blobs without taking an upload slot.

        Requests for those blobs go to the app `without`, and all other requests to the app `with_slots`. A peer that
        finds all slots taken normally tries other nodes or the registry, but a pushed blob has no registry.
        """

        async def answer(scope: Scope, receive: Receive, send: Send) -> None:
            parsed_path = read_path(scope["path"])
            is_here = False
            if parsed_path is not None and read_registry(scope) in self._registries:
                with suppress(InvalidDigestError):
                    is_here = Digest.parse(parsed_path.reference) in self._directory.blobs.sizes
            await (without if is_here else with_slots)(scope, receive, send)

        return answer
