"""Seeded hosts.toml files, each for a registry of its own, and the servers that they name.

A host serves the registry's image or one of its own, or it is broken in a lasting way. Some work only for the runtime.
A firewall may block the registry, and a host that works may begin to refuse the image.
"""

import asyncio
import io
import json
import random
import re
import tarfile
from dataclasses import dataclass, field

import trustme
from aiohttp import web

from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Digest
from mirror.upstream.challenge import basic_header
from tests.lab.failing_server import FailingServer
from tests.lab.images import HERE

NODE_LOGIN, PULL_SECRET = ("node", "in containerd's configuration"), ("pod", "in a pull secret")
FIRST_PORT, PORTS_PER_FILE = 12_000, 10
SILENT_PORT = FIRST_PORT - 1
"""The nodes' firewalls drop connections to this port."""

OPEN = ("same", "own", "redirect", "token")
RUNTIME_ONLY = ("node login", "node CA")
SECRETS = ("pull secret", "token secret")
SERVING = (*OPEN, *SECRETS, *RUNTIME_ONLY)
CLOSED = ("400", "403", "401", "wrong name")
"""The runtime certainly gets the same refusal as the agent."""
SKIPPED = ("404", "500", "429", "refused", "silent", *CLOSED)
"""The agent goes on to the next host by itself."""
REFUSING = ("token 403", "basic")
"""These work, and refuse every node."""
KINDS = (*SERVING, *SKIPPED, "default certificate", *REFUSING, "token 404", "unknown CA")
FIREWALLS = ("refused", "dropped", "503")
"""The kinds of a registry that is always blocked."""
REFUSALS = ("expired", "401", "403", "412", "451", "quarantine 403", "quarantine 423", "platform")
"""A status alone blocks the tag, and a quarantine the whole repository. `platform` is a build for another one."""
_OWN_HOST = ("refused", "silent", "wrong name", "default certificate", "unknown CA", "token secret", *RUNTIME_ONLY)
_LOGINS = {"node login": NODE_LOGIN, "pull secret": PULL_SECRET, "basic": ("nobody", "has this login")}


@dataclass
class Host:
    """One place in a file. `builds` counts how often the tag has moved there, and `delay_s` slows the tag's lookup."""

    kind: str
    port: int
    path: str = ""
    builds: int = 0
    delay_s: float = 0.0
    is_down: bool = False
    refusal: str = ""


@dataclass
class HostsFile:
    """`hosts` are listed in this order. `server` is None for no such key, and may be the `registry` or a mirror.

    `refusal` is how the caches that work will refuse the image for a while, if they do.
    """

    number: int
    registry: Host
    hosts: list[Host]
    server: Host | None
    dice: random.Random
    refusal: str = ""
    text: str = ""
    name: str = ""
    servers: list[FailingServer] = field(default_factory=list, repr=False)

    @property
    def places(self) -> list[Host]:
        return [*self.hosts, self.registry, *filter(None, [self.server])]

    def has(self, *kinds: str) -> bool:
        return any(each.kind in kinds for each in self.places)


def draw(seed: int, number: int, kinds=KINDS, *, given=(), layout: str = "", firewall="", refusal="") -> HostsFile:
    """Draw a file. The `given` kinds of mirror have hosts of their own, unless the `layout` is "projects"."""
    dice, port = random.Random(f"{seed} {number}"), FIRST_PORT + number * PORTS_PER_FILE
    layout = layout or ("plain" if given else dice.choice(["plain"] * 3 + ["projects", "cache last"]))
    if not given:
        firewall, refusal = dice.choice([*FIREWALLS, "", ""]), dice.choice([*REFUSALS, "", ""])
        kinds = [*kinds, *(each for each in kinds if each in SERVING and firewall)]
    registry, hosts = Host(firewall or "same", port), []
    for position, kind in enumerate(given or dice.choices(kinds, k=dice.choice([1, 1, 2, 2, 3]))):
        is_project = kind not in _OWN_HOST and (layout == "projects" or (not given and dice.random() < 0.3))
        hosts.append(Host(kind, port + 1, f"/p{position}") if is_project else Host(kind, port + 2 + position))
    server = dice.choice([None, registry])
    # A last host that refuses the tag is no outage, so each `server` works until the outage.
    if layout == "projects" and all(each.kind in OPEN or not each.path for each in hosts[-1:]) and hosts[-1].path:
        server = Host(dice.choice(["own", "404"]), port + 1)
    elif layout == "cache last":
        server = Host("own", port + 8)
    if not given and dice.random() < (0.5 if layout == "cache last" else 0.15):
        hosts.insert(dice.randint(0, len(hosts)), registry)
    return HostsFile(number, registry, hosts, server, dice, refusal)


class Servers:
    """Serves the hosts of all files at `address`. All clients trust `public`, and only containerd sees `private`."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.public, self.private = trustme.CA(), trustme.CA()
        self._objects: dict[str, bytes] = {}

    async def start(self, file: HostsFile, private_ca_file: str) -> None:
        """Start a file's servers, and set its `text` and the image's `name`."""
        file.name = f"{self.address}:{file.registry.port}/app:v1"
        if file.server:
            file.text = f'server = "https://{self.address}:{file.server.port}"\n'
        if file.registry.kind == "dropped" and file.number % 3:  # the others wait for containerd's 30 s
            file.text += 'dial_timeout = "1s"\n'
        file.text += "".join(self._table(file, host, private_ca_file) for host in file.hosts)
        for port, kind in {each.port: each.kind for each in file.places if each.kind != "silent"}.items():
            is_unknown = kind in {"unknown CA", "default certificate"}
            authority = self.private if kind == "node CA" else trustme.CA() if is_unknown else self.public
            server = FailingServer(self.address, port, authority, lambda request, _: self._answer(file, request))
            if kind in {"wrong name", "default certificate"}:
                server._certificate = authority.issue_cert("ingress.test")
            file.servers.append(server)
            await server.start("refused" if kind == "refused" else None)

    async def take_down(self, file: HostsFile, hosts: list[Host]) -> None:
        """The hosts answer 503 from now on, or their servers refuse connections."""
        for host in hosts:
            host.is_down = True
        for server in file.servers:
            if all(each.is_down for each in file.places if each.port == server.port) and file.dice.random() < 0.5:
                await server.stop()

    def _table(self, file: HostsFile, host: Host, private_ca_file: str) -> str:
        port, choose = SILENT_PORT if host.kind == "silent" else host.port, file.dice.choice
        path, keys = choose(["", "", "/", "/v2"]), choose(["", 'capabilities = ["pull", "resolve"]\n'])
        if host.path:
            path, keys = choose([(host.path, keys), (f"/v2{host.path}", f"{keys}override_path = true\n")])
        keys += {"node CA": f'ca = "{private_ca_file}"\n', "silent": 'dial_timeout = "200ms"\n'}.get(host.kind, "")
        return f'[host."{choose(["https://"] * 4 + [""])}{self.address}:{port}{path}"]\n{keys}'

    async def _answer(self, file: HostsFile, request: web.BaseRequest) -> web.Response:
        if request.path == "/token":
            return await _token(next(each for each in file.places if each.port == request.url.port), request)
        asked = re.fullmatch(r"(?:/v2)?(/p\d)?(?:/v2)?/app/(?:manifests|blobs)/(.+)", request.path)
        place = (request.url.port, (asked and asked[1]) or "")
        host = next((each for each in file.places if (each.port, each.path) == place), Host("404", 0))
        if refusal := _refusal(host, request):
            return refusal
        if not asked:
            return web.json_response({})
        if host.refusal.startswith("quarantine") or (host.refusal.isdigit() and asked[2] == "v1"):
            return web.json_response({"errors": [{"code": "DENIED"}]}, status=int(host.refusal[-3:]))
        if host.kind == "redirect" and not host.refusal:
            location = f"https://{self.address}:{file.registry.port}/v2/app/{request.path.partition('/app/')[2]}"
            return web.Response(status=307, headers={"Location": location})
        return await self._object(file, host, asked[2])

    async def _object(self, file: HostsFile, host: Host, digest: str) -> web.Response:
        if digest == "v1":
            await asyncio.sleep(host.delay_s)
            origin = file.registry if host.kind == "same" else host
            digest = self._build(f"{origin.port}{origin.path} {origin.builds}", is_foreign=host.refusal == "platform")
        if digest not in self._objects:
            return web.json_response({"errors": [{"code": "MANIFEST_UNKNOWN"}]}, status=404)
        media_type = OCI_INDEX if OCI_INDEX.encode() in self._objects[digest] else OCI_MANIFEST
        headers = {"Docker-Content-Digest": digest, "Content-Type": media_type}
        return web.Response(body=self._objects[digest], headers=headers)

    def _build(self, text: str, *, is_foreign: bool) -> str:
        """Store an image whose only file is named `text`, and return its digest."""

        def store(media_type: str, data: bytes) -> dict:
            self._objects[digest := str(Digest.of(data))] = data
            return {"mediaType": media_type, "digest": digest, "size": len(data)}

        with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as tar:
            tar.addfile(tarfile.TarInfo(text.replace("/", "-")))
        layer = store("application/vnd.oci.image.layer.v1.tar", archive.getvalue())
        config = {"architecture": HERE, "os": "linux", "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
        described = store("application/vnd.oci.image.config.v1+json", json.dumps(config).encode())
        manifest = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": described, "layers": [layer]}
        root = store(OCI_MANIFEST, json.dumps(manifest).encode())
        if is_foreign:
            entry = root | {"platform": {"architecture": "s390x", "os": "linux"}}
            index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]}
            root = store(OCI_INDEX, json.dumps(index).encode())
        return root["digest"]


async def _token(host: Host, request: web.BaseRequest) -> web.Response:
    form, login = await request.post(), request.headers.get("Authorization")
    has_secret = login == basic_header(*PULL_SECRET) or form.get("password") == PULL_SECRET[1]
    if has_secret and host.refusal == "expired":
        return web.Response(status=401)
    token = "pod" * has_secret + random.randbytes(8).hex()
    return web.json_response({"token": token, "access_token": token})


def _refusal(host: Host, request: web.BaseRequest) -> web.Response | None:
    login = request.headers.get("Authorization", "")
    if host.is_down:
        return web.Response(status=503)
    is_expired = host.refusal == "expired"
    needed = "Bearer pod" if host.kind == "token secret" else "Bearer "
    if host.kind.startswith("token") and (is_expired or not login.startswith(needed)):
        challenge = f'Bearer realm="https://{request.host}/token",service="cache",scope="repository:app:pull"'
        return web.Response(status=401, headers={"WWW-Authenticate": challenge})
    if is_expired or (host.kind in _LOGINS and login != basic_header(*_LOGINS[host.kind])):
        return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="cache"'})
    return web.Response(status=int(host.kind[-3:])) if host.kind[-3:].isdigit() else None
