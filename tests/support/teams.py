"""Teams that share a registry, and whole agents between them and it. Scenes run in simulated time (`play`).

The agents have their own wiring, token endpoint and registry client. Only the last step to the network is replaced, by
`Registry.exchange`. A `Client` logs in and pulls as containerd does, but never falls back to the registry.
"""

import asyncio
import base64
import json
import re
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qs, urlsplit

from multidict import CIMultiDict

from mirror.core.content.http_response import read_head
from mirror.core.content.source import Content, MemoryBody
from mirror.core.oci import OCI_MANIFEST, OCTET_STREAM, Digest, Repository
from mirror.upstream.challenge import Challenge, basic_header, read_user
from mirror.upstream.connecting import ConnectError
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from mirror.upstream.error_responses import OutageError
from mirror.upstream.hangs import MADE_UP_PREFIX
from mirror.upstream.sender import READ_TIMEOUT_S, sent_authorization
from mirror.upstream.urls import Origin
from tests.support.fake_edges import MemoryStore
from tests.support.nodes import PEER_PORT, Node, cluster_in, run, seeded

if TYPE_CHECKING:
    from collections.abc import Callable

CORP, EVIL = "corp.test", "evil.test"
"""The teams' registry, and a tenant's own one, which confirms every digest but has no bytes."""
RED, BLUE = basic_header("red", "red-word"), basic_header("blue", "blue-word")
SETTLE_S = 5.0
"""The time in which agents finish their background checks and save their grants."""
KEY = "the key of a pool"
"""The value of the header `X-Key`, which the hosts.toml of some nodes has."""
_ORIGIN = Origin("https", CORP, 443)


@dataclass(frozen=True)
class Image:
    repository: Repository
    tag: str
    manifest: bytes
    blobs: tuple[bytes, ...]

    @property
    def digest(self) -> Digest:
        return Digest.of(self.manifest)

    @property
    def objects(self) -> list[tuple[str, bytes]]:
        return [("manifests", self.manifest), *(("blobs", each) for each in self.blobs)]


@dataclass(eq=False)
class _Response:
    status: int
    headers: CIMultiDict = field(default_factory=CIMultiDict)
    body: bytes = b""
    other_origin: str = ""

    def close(self) -> None:
        pass

    async def read_whole(self, _bytes_max: int) -> bytes:
        return self.body

    async def open(self, request, origin, _silence_s) -> Content:
        return Content(read_head(request, self)[0], range(len(self.body)), MemoryBody(self.body), origin)


class Said(NamedTuple):
    """An answer to `login` on `node`. `reference` is "" at the token server.

    `is_rejected` means that the password is unknown, and `is_wrong` that the anonymous token was issued for such a one.
    """

    node: str
    repository: str
    reference: str
    login: str | None
    key: str | None
    allows: bool
    is_rejected: bool = False
    is_wrong: bool = False


class Registry:
    """`style` is "tokens", "basic", "hides" or "lenient".

    - "hides" answers 404 to a client without permission. "lenient" issues an anonymous token for a wrong password.
    - `readers` has the logins that may pull from each repository, with None if it is public.
    - `trouble` is "", "errors", "refuses", "hangs" or "tokens fail", and `delay_s` the time of each answer.
    - `password_s` is the further time that the token server takes to check a password.
    - `answers` replaces the answer for each path that ends in one of its keys.
    - `has_claims` makes each token a JWT that lists its permissions.
    - `open_images` are served to anybody, whatever their repository's readers. `readers` can also have a node's `KEY`.
    - `banned` has the nodes that get 403 for everything.
    - `heard` is called with each answer about a manifest or a token. A probe's made-up tag has no manifest, and with
      "hides" it gets the same 404 from a public repository as from a private one.
    - `log` has the method, path, Authorization header and status of each request.
    """

    def __init__(self, style: str = "tokens") -> None:
        self.style = style
        self.trouble = ""
        self.has_claims = False
        self.delay_s = 0.01
        self.password_s = 0.0
        self.readers: dict[str, set[str | None]] = {}
        self.objects: dict[str, dict[str, bytes]] = {}
        self.blocked: dict[str, int] = {}
        self.answers: dict[str, _Response] = {}
        self.open_images: list[Image] = []
        self.banned: set[str] = set()
        self.heard: Callable[[Said], None] = lambda _said: None
        self.log: list[tuple[str, str, str | None, int]] = []
        self._for_wrong_passwords: set[str] = set()
        self._tokens: dict[str, tuple[str | None, set[str]]] = {}

    def push(self, name: str, *layers: bytes, readers=()) -> Image:
        repository, tag = name.split(":")
        blobs = (json.dumps({"of": name, "layers": len(layers)}).encode(), *layers)
        config, *listed = ({"digest": str(Digest.of(each)), "size": len(each)} for each in blobs)
        manifest = json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": listed})
        image = Image(Repository(CORP, repository), tag, manifest.encode(), blobs)
        self.readers.setdefault(repository, set()).update(readers)
        objects = self.objects.setdefault(repository, {})
        objects |= {str(Digest.of(data)): data for _, data in image.objects} | {tag: image.manifest}
        return image

    def serve_to_anybody(self, blob: bytes) -> None:
        self.answers[f"/blobs/{Digest.of(blob)}"] = _serve("GET", "blobs", blob, None)

    def list_to_anybody(self, *tags: str) -> None:
        self.answers["/tags/list"] = _list(tags)

    def fail(self, end: str, status: int) -> None:
        self.answers[end] = _Response(status, CIMultiDict({"Content-Type": "application/json"}))

    def allows(self, repository: str, login: str | None, key: str | None = None) -> bool:
        return bool({None, login, key} & self.readers.get(repository, set()))

    def knows(self, login: str) -> bool:
        return any(login in each for each in self.readers.values())

    def count(self, method: str, part: str) -> int:
        return sum(each[0] == method and part in each[1] and each[3] < 300 for each in self.log)

    async def exchange(self, method, server, endpoint, path, headers, *, node="") -> _Response:
        url = urlsplit(endpoint.address(path))
        if url.hostname == EVIL:
            return self._agree(method, url.path)
        if self.trouble == "hangs":
            await asyncio.sleep(endpoint.head_s or READ_TIMEOUT_S)
            raise OutageError(f"{server} does not answer") from TimeoutError()
        has_password = url.path == "/token" and "Authorization" in headers
        await asyncio.sleep(self.delay_s + has_password * self.password_s)
        if self.trouble == "refuses":
            raise OutageError(f"{server} does not answer") from ConnectError(_ORIGIN, ConnectionRefusedError())
        sent = {"Authorization": sent_authorization(endpoint, headers), "X-Key": dict(endpoint.headers).get("X-Key")}
        response = self.answer(node, method, url.path, url.query, {**headers, **sent})
        self.log.append((method, url.path, headers.get("Authorization"), response.status))
        return response

    def answer(self, node, method, path, query, headers) -> _Response:  # noqa: PLR0911 (a table)
        header = headers.get("Authorization")
        if self.trouble in {"errors", "refuses", "hangs"} or (self.trouble == "tokens fail" and path == "/token"):
            return _Response(503)
        if node in self.banned:
            return _Response(403)
        if path == "/token":
            return self._issue(node, header, parse_qs(query).get("scope", ["::"])[0].split(":")[1])
        if replaced := next((answer for end, answer in self.answers.items() if path.endswith(end)), None):
            return replaced
        asked = re.fullmatch(r"/v2/(.+)/(manifests|blobs|tags)/(.+)", path)
        repository, kind, reference = asked.groups() if asked else ("", "", "")
        data = self.objects.get(repository, {}).get(reference)
        refusal = self._refuse(repository, kind, data, header, headers.get("X-Key"))
        has_logged_in = self.style == "basic" or header in self._tokens
        is_answer = kind == "manifests" and has_logged_in and not reference.startswith(MADE_UP_PREFIX)
        if is_answer and (refusal or (data and str(Digest.of(data)) not in self.blocked)):
            login = header if self.style == "basic" else self._tokens[header][0]
            is_rejected = bool(refusal and login and not self.knows(login) and self.style == "basic")
            said = Said(node, repository, reference, login, headers.get("X-Key"), not refusal, is_rejected)
            self.heard(said._replace(is_wrong=header in self._for_wrong_passwords))
        if refusal:
            return refusal
        if kind in {"tags", ""}:
            return _list([each for each in self.objects.get(repository, ()) if ":" not in each])
        if data is None:
            return _Response(404, CIMultiDict({"Content-Type": "application/json"}))
        if status := self.blocked.get(str(Digest.of(data))):
            return _Response(status)
        return _serve(method, kind, data, headers.get("Range"))

    def is_open(self, repository: str, data: bytes | None) -> bool:
        """Whether an object belongs to one of `open_images`."""
        images = (each for each in self.open_images if each.repository.name == repository)
        return any(data == part for image in images for _, part in image.objects)

    def _issue(self, node: str, login: str | None, repository: str) -> _Response:
        is_wrong = login and not self.knows(login)
        if is_wrong:
            self.heard(Said(node, repository, "", login, None, allows=False, is_rejected=self.style != "lenient"))
            if self.style != "lenient":
                return _Response(401)
            login = None
        token = f"token-{len(self._tokens)}"
        if self.has_claims:
            claims = {"access": [{"name": repository, "actions": ["pull"] if self.allows(repository, login) else []}]}
            claims["sub"] = read_user(login) if login else ""
            token += f".{base64.urlsafe_b64encode(json.dumps(claims).encode()).decode()}.signature"
        # As at real registries, a token keeps the permissions with which it was issued.
        self._tokens[f"Bearer {token}"] = login, {repository} if self.allows(repository, login) else set()
        if is_wrong:
            self._for_wrong_passwords.add(f"Bearer {token}")
        return _Response(200, body=json.dumps({"token": token}).encode())

    def _refuse(self, repository, kind, data, header, key) -> _Response | None:
        is_basic = self.style == "basic"
        has_logged_in = is_basic or header in self._tokens
        if has_logged_in and (self.allows(repository, header) if is_basic else repository in self._tokens[header][1]):
            return None
        has_open_images = any(each.repository.name == repository for each in self.open_images)
        is_open = has_open_images if kind == "tags" else self.is_open(repository, data)
        if has_logged_in and (is_open or (key and key in self.readers.get(repository, ()))):
            return None
        if is_basic and not kind and header and self.knows(header):
            return None
        if has_logged_in and self.style == "hides":
            return _Response(404, CIMultiDict({"Content-Type": "application/json"}))
        bearer = f'Bearer realm="https://auth.test/token",service="corp",scope="repository:{repository}:pull"'
        return _Response(401, CIMultiDict({"WWW-Authenticate": 'Basic realm="corp"' if is_basic else bearer}))

    def _agree(self, method: str, path: str) -> _Response:
        kind, reference = path.split("/")[-2:]
        data = next((each[reference] for each in self.objects.values() if reference in each), b"")
        response = _serve(method, kind, data, None)
        response.body = bytes(len(response.body))
        return response


def _list(tags) -> _Response:
    return _Response(200, CIMultiDict({"Content-Type": "application/json"}), json.dumps({"tags": tags}).encode())


def _serve(method: str, kind: str, data: bytes, wanted: str | None) -> _Response:
    media_type = OCI_MANIFEST if kind == "manifests" else OCTET_STREAM
    headers = CIMultiDict({"Docker-Content-Digest": str(Digest.of(data)), "Content-Type": media_type})
    if wanted == "bytes=0-0":
        headers.update({"Content-Range": f"bytes 0-0/{len(data)}", "Content-Length": "1"})
        return _Response(206, headers, data[:1])
    headers["Content-Length"] = str(len(data))
    return _Response(200, headers, data if method == "GET" else b"")


@dataclass
class Client:
    """A program on a node. It sends its `login` only after a challenge, and then keeps its `header`."""

    node: Node
    registry: Registry
    login: str | None
    header: str | None = None
    status: int = 0

    async def get(self, repository: Repository, kind: str, reference: object, method: str = "GET") -> bytes | None:
        """Return the body, or after a HEAD the digest. None means that the request has failed."""
        path = f"/v2/{repository.name}/{kind}/{reference}?ns={repository.registry}"
        for has_logged_in in False, True:
            headers = {"User-Agent": "containerd/2.1"} | ({"Authorization": self.header} if self.header else {})
            response = await self.node.get(path, headers, method)
            self.status = response.status
            body = await response.read()
            if response.status == 200:
                return body if method == "GET" else response.headers["Docker-Content-Digest"].encode()
            if has_logged_in or "WWW-Authenticate" not in response.headers or not await self._log_in(response.headers):
                break
        return None

    async def pull(self, image: Image, *, by_tag: bool = False) -> bool:
        """Pull an image into the node's store, without the objects that it has."""
        repository = image.repository
        digest = await self.get(repository, "manifests", image.tag if by_tag else image.digest, "HEAD")
        if digest != str(image.digest).encode():
            return False
        self.header = None
        for kind, data in image.objects:
            if Digest.of(data) not in self.node.store.objects:
                if await self.get(repository, kind, Digest.of(data)) != data:
                    return False
                self.node.hold(repository, data)
        for _, data in image.objects:  # as the image's record does
            self.node.hold(repository, data)
        self.node.agent.links.note_image(repository, image.digest)
        return True

    async def _log_in(self, headers) -> bool:
        if (challenge := Challenge.find(headers.items())) is None:
            self.header = self.login
            return self.login is not None
        url = urlsplit(challenge.url)
        if url.hostname == "127.0.0.1":
            response = await self.node.get(
                f"{url.path}?{url.query}", {"Authorization": self.login} if self.login else {}
            )
            status, body = response.status, await response.read()
            url = urlsplit(response.headers.get("Location", ""))
        if url.hostname == "auth.test":
            answer = self.registry.answer("", "GET", url.path, url.query, {"Authorization": self.login})
            status, body = answer.status, answer.body
        self.header = f"Bearer {json.loads(body)['token']}" if status == 200 else None
        return status == 200


@dataclass
class Identity:
    """A node's credential provider. It fails while `login` is None."""

    login: str | None
    pool: str = ""
    name: str = ""

    def is_for(self, _repository) -> bool:
        return True

    def cloud(self) -> str:
        return self.name

    async def user(self, _repository) -> str | None:
        return self.login and read_user(self.login)

    @asynccontextmanager
    async def of_nodes(self, _repository):
        yield self.login


class Teams:
    """The agents of a cluster, with the tasks that follow links and grants."""

    def __init__(self, cluster, registry: Registry, directory: Path) -> None:
        self.registry = registry
        self.nodes: dict[str, Node] = {}
        self._cluster = cluster
        self._directory = directory
        self._stacks: dict[str, AsyncExitStack] = {}
        self._ports = count(PEER_PORT)

    async def start(self, name: str, *, identity: Identity | None = None, key="", login="", **flags) -> Node:
        """Start a node's agent. After `stop`, it has the same store and files.

        `key` is a header in its hosts.toml, and `login` the agent's own.
        """
        if key:
            itself = Endpoint(f"https://{CORP}", headers=(("X-Key", key),))
            flags["hosts"] = Registries({}, {CORP: ExistingHosts(itself=itself)})
        if login:
            flags["registry_auth_file"] = self.write_login(name, login)
        store = self.nodes[name].store if name in self.nodes else MemoryStore()
        stack = self._cluster.stack = self._stacks[name] = AsyncExitStack()
        flags |= {"epoch_file": self._directory / name / "epoch", "peer_port": next(self._ports)}
        node = self.nodes[name] = await self._cluster.add(name, store=store, **flags)
        node.sources.upstream.sender.exchange = partial(self.registry.exchange, node=name)
        node.sources.access.open.credentials.provider = identity
        node.sources.access.open.credentials.pool = identity.pool if identity else ""
        for digest in store.objects:
            node.advertise(digest)
            store.origin_changes.add_object(digest)
        for work in node.agent.links.run(), node.agent.grants.run(), node.sources.stored.run():
            stack.push_async_callback(_cancel, asyncio.create_task(work))
        await asyncio.sleep(0.1)
        return node

    def write_login(self, name: str, login: str | None) -> Path:
        file = self._directory / f"{name}.json"
        file.write_text(json.dumps({"auths": {CORP: {"auth": login.removeprefix("Basic ")}} if login else {}}))
        return file

    async def stop(self, name: str) -> None:
        await self._stacks.pop(name).aclose()
        node = self.nodes[name]
        self._cluster.leave(node.gossip)
        del self._cluster.apps[node.agent.settings.peer_port]

    async def stop_all(self) -> None:
        for name in list(self._stacks):
            await self.stop(name)

    def client(self, name: str, login: str | None) -> Client:
        return Client(self.nodes[name], self.registry, login)

    async def pull(self, name: str, image: Image, login: str | None, *, by_tag: bool = False) -> bool:
        """Pull an image, and let the agents settle."""
        has_pulled = await self.client(name, login).pull(image, by_tag=by_tag)
        await asyncio.sleep(SETTLE_S)
        return has_pulled


async def _cancel(task: asyncio.Task) -> None:
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled(), task.result()


def play(scene, style: str = "tokens", names: str = "abc", seed: int = 0, **flags):
    """Run `scene(teams)` with an agent for each letter of `names`. `seed` decides the agents' random waits."""

    async def staged():
        with TemporaryDirectory() as directory:
            async with cluster_in(Path(directory), None) as cluster:
                teams = Teams(cluster, Registry(style), Path(directory))
                try:
                    for name in names:
                        await teams.start(name, **flags)
                    return await scene(teams)
                finally:
                    await teams.stop_all()

    with seeded(seed):
        return run(staged())


def password_of(login: str) -> bytes:
    return base64.b64decode(login.removeprefix("Basic ")).partition(b":")[2]
