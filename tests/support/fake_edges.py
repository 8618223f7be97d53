"""The fakes with which `tests.support.nodes` builds agents: a store, the link to peers, and the registries."""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from starlette.datastructures import Headers

from gossip import Config, Member, Node, UnansweredError
from mirror.core.content.source import Content, Request, part_in_memory
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import OCTET_STREAM, Descriptor, Digest, Kind, Repository, manifest_media_type
from mirror.p2p.cluster.keys import group_of
from mirror.p2p.peers.connection import LateError, UnreachableError
from mirror.stores.origin_changes import OriginChanges
from mirror.upstream.source import Upstream

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Mapping

    from starlette.types import ASGIApp


@dataclass
class MemoryStore:
    """A runtime's store: it gets objects only through `put`. With `keeps`, its origins count as a layout's."""

    keeps: bool = False
    answering_since: float | None = 0.0
    has_destination_policy: bool = False
    objects: dict[Digest, bytes] = field(default_factory=dict, repr=False)
    came_from: dict[Digest, set[Repository]] = field(default_factory=dict)
    origin_changes: OriginChanges = field(default_factory=OriginChanges, repr=False)

    def put(self, repository: Repository, data: bytes) -> Digest:
        digest = Digest.of(data)
        self.objects[digest] = data
        self.came_from.setdefault(digest, set()).add(repository)
        self.origin_changes.add_object(digest)
        return digest

    async def resolve(self, request: Request) -> Descriptor:
        if (data := self.objects.get(request.reference)) is None:
            raise NotFoundError("not here")
        media_type = manifest_media_type(data) if request.kind is Kind.MANIFEST else OCTET_STREAM
        return Descriptor(media_type or OCTET_STREAM, request.digest, len(data))

    async def open(self, request: Request) -> Content:
        return Content(await self.resolve(request), *part_in_memory(self.objects[request.digest], request), "store")

    def expect(self, _digest):
        return None

    async def origins(self, digest: Digest) -> frozenset[Repository]:
        return frozenset(self.came_from.get(digest, ()))

    async def record_origins(self, listed):
        for digest in listed.keys() & self.objects.keys():
            self.came_from.setdefault(digest, set()).update(listed[digest])
        return {digest: await self.origins(digest) for digest in listed}

    async def referring(self, subject: Digest) -> dict[Digest, bytes]:
        return {}

    async def ingest(self, request: Request, size: int) -> None:
        return None

    async def remember(self, request: Request, digest: Digest) -> None:
        return None


class FakeUpstream(Upstream):
    """Passes what the agent asks of any registry to the object that `registry` returns. It never connects.

    That object needs `resolve` and `open`. If it has no `authorize`, it authorizes whom it answers.
    """

    def __init__(self, registry: Callable[[], Any], *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._registry = registry
        self.sender.send = self._refuse

    async def resolve(self, request):
        return await self._registry().resolve(request)

    async def open(self, request):
        return await self._registry().open(request)

    async def authorize(self, request):
        return await getattr(self._registry(), "authorize", self._registry().resolve)(request)

    prove = authorize

    async def list(self, request):
        return await getattr(self._registry(), "list", self._refuse)(request)

    async def token_for_anybody(self, registry, challenge):
        return await getattr(self._registry(), "token_for_anybody", self._refuse)(registry, challenge)

    async def _refuse(self, *_, **__):
        raise UnavailableError("the fake registry has no such endpoint")


class FakeGossip(Node):
    """A gossip node that is never started, and reads the state of the other nodes in `members` directly.

    After `hear`, it has the others' grouped keys, such as rules and tags, as they were at its last call.
    """

    def __init__(self, config: Config, members: list[FakeGossip]) -> None:
        super().__init__(config, group_of=group_of, more_seeds=tuple, epoch_file_failed=print, refused=print)
        self._all = members
        self._heard: dict[bytes, set[bytes]] | None = None
        self._hearings = 0
        members.append(self)

    def hear(self, others: list[FakeGossip] | None = None) -> None:
        self._hearings += 1 + self.group_changes
        self._heard = {}
        for other in self._others() if others is None else others:
            for group in Node.groups(other):
                self._heard.setdefault(group, set()).update(Node.keys_in_group(other, group))

    def _others(self) -> list[FakeGossip]:
        return [each for each in self._all if each is not self]

    def members(self) -> list[Member]:
        return sorted((each.me for each in self._others()), key=lambda each: each.name)

    def member(self, name: str) -> Member | None:
        return next((each.me for each in self._others() if each.me.name == name), None)

    def holders(self, key: bytes, limit: int = 64) -> list[Member]:
        return [each.me for each in self._others() if each.holds(key)][:limit]

    def keys_in_group(self, group: bytes) -> list[bytes]:
        if self._heard is not None:
            return sorted({*super().keys_in_group(group), *self._heard.get(group, ())})
        return sorted({key for each in self._all for key in Node.keys_in_group(each, group)})

    @property
    def group_changes(self) -> int:
        nodes = self._all if self._heard is None else [self]
        return self._hearings + sum(Node.group_changes.fget(each) for each in nodes)

    def groups_grown_since(self, changes: int) -> list[bytes]:
        return sorted({group for each in self._all for group in Node.groups(each)})

    async def ask(self, name: str, payload: bytes, timeout_s: float) -> bytes:
        await asyncio.sleep(0)
        for each in self._all:
            if each.me.name == name and (answer := getattr(each, "_answer", None)):
                return answer(self.me.name, payload)
        raise UnansweredError(f"{name} does not answer")

    def answer_with(self, answer: Callable[[str, bytes], bytes]) -> None:
        self._answer = answer


class FakeClient:
    """Stands in for `PeerClient`, and calls the app that `apps` has for the port in a member's URL."""

    def __init__(self, apps: Mapping[int, ASGIApp], tls: Any, deadlines: Any) -> None:
        self.tls = tls
        self.deadlines = deadlines
        self._apps = apps

    async def ask(self, url, method, path, headers, connect_s=None, *, is_patient=False, **_) -> MemoryResponse:
        await self.knock(url, connect_s)
        try:
            async with asyncio.timeout(None if is_patient else self.deadlines.health.timing.first_bytes_s):
                return await call(self._apps[urlsplit(url).port], method, path, headers, urlsplit(url).scheme)
        except TimeoutError as error:
            raise LateError("it did not answer") from error

    async def knock(self, url, connect_s) -> None:
        if urlsplit(url).port not in self._apps:
            raise UnreachableError("connection refused")

    def received_bytes(self) -> int:
        return 0

    async def aclose(self) -> None:
        return None


async def call(
    app: ASGIApp, method: str, path: str, headers: Mapping[str, str], scheme: str = "http"
) -> MemoryResponse:
    """Send a request to an app, and return the response once its head has come. The caller closes it."""
    raw_path, _, query = path.partition("?")
    scope = {"type": "http", "http_version": "1.1", "method": method, "scheme": scheme, "client": ("127.0.0.1", 1)}
    scope |= {"path": unquote(raw_path), "raw_path": raw_path.encode(), "query_string": query.encode()}
    scope |= {"headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()]}
    response = MemoryResponse(app, scope | {"server": ("127.0.0.1", 1)})
    try:
        await response.wait_for_head()
    except BaseException:
        await response.aclose()
        raise
    return response


class MemoryResponse:
    """An app's response, with the interface of a peer's. The app waits until each chunk has been taken."""

    unread = 0

    def __init__(self, app: ASGIApp, scope: dict[str, Any]) -> None:
        self.came = 0
        self.over = False
        self._has_body = scope["method"] != "HEAD"
        self._messages: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue(1)
        self._closed = asyncio.Event()
        self._is_request_read = False
        self._serving = asyncio.create_task(self._serve(app, scope))

    async def wait_for_head(self) -> None:
        if (head := await self._messages.get()) is None:
            raise UnreachableError("the connection was closed")
        self.status = head["status"]
        self.headers = Headers(raw=list(head["headers"]))
        self.length = int(self.headers.get("Content-Length", 0)) if self._has_body else 0

    async def read(self) -> bytes:
        """Return the whole body, and close the response."""
        try:
            return b"".join([chunk async for chunk in self.chunks()])
        finally:
            await self.aclose()

    async def chunks(self) -> AsyncGenerator[bytes]:
        while self.came < self.length:
            message = None if self.over else await self._messages.get()
            if message is None:
                raise UnavailableError("the body broke off")
            self.came += len(chunk := bytes(message.get("body", b"")))
            yield chunk
        self.over = True

    def cut(self) -> None:
        self.over = True
        self._closed.set()
        while not self._messages.empty():
            self._messages.get_nowait()
        self._messages.put_nowait(None)

    async def aclose(self) -> None:
        self.over = True
        self._closed.set()
        if not self._serving.done():
            for _ in range(3):  # an app that has sent everything ends by itself
                while not self._messages.empty():
                    self._messages.get_nowait()
                await asyncio.sleep(0)
            self._serving.cancel()
        await asyncio.wait([self._serving])
        if not self._serving.cancelled():
            self._serving.result()

    async def _serve(self, app: ASGIApp, scope: dict[str, Any]) -> None:
        try:
            await app(scope, self._receive, self._send)
        finally:
            await self._send(None)

    async def _receive(self) -> dict[str, Any]:
        if not self._is_request_read:
            self._is_request_read = True
            return {"type": "http.request", "body": b""}
        await self._closed.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: dict[str, Any] | None) -> None:
        if not self._closed.is_set():
            await self._messages.put(message)
