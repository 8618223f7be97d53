"""Registries, mirrors and websites under many names, for tests that compare a configured machine with an untouched one.

Every host has its own image for every tag, so a digest shows which host has answered. The host's kind decides its
address, and thereby what listens at ports 80 and 443. A booted machine has no name server, and reaches only these.
"""

import gzip
import io
import json
import re
import ssl
import tarfile
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

import trustme
from aiohttp import web

from mirror.core.oci import OCI_MANIFEST, Digest
from tests.integration.outage.hosts_files import HERE
from tests.lab.process import run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tests.lab import Lab
    from tests.lab.booted import Booted

HUB = "registry-1.docker.io"
ADDRESSES = {"trusted": 240, "token": 240, "empty": 240, "own CA": 241, "http": 242, "website": 243, "closed": 244}
"""The last byte of each kind's address. A `website` is a registry at port 80 that has another server at port 443."""


class Places:
    """The hosts of one test. `origins` says where each image is from, and `requests` has the host and path of each."""

    def __init__(self, gateway: str) -> None:
        self.public, self.own = trustme.CA(), trustme.CA()
        self.origins: dict[str, str] = {}
        self.requests: list[str] = []
        self._subnet = gateway.rpartition(".")[0]
        self._kinds: dict[str, str] = {}
        self._objects: dict[str, bytes] = {}

    def address(self, kind: str) -> str:
        return f"{self._subnet}.{ADDRESSES[kind]}"

    def show(self, machine: Booted, kinds: dict[str, str]) -> None:
        """Make the machine resolve these names, which are the hub or end in `.lab.test`, and trust the public CA."""
        self._kinds = kinds
        lines = "".join(f"{self.address(kind)} {name}\n" for name, kind in kinds.items())
        machine.path("/etc/hosts").write_text(f"127.0.0.1 localhost {machine.node.name}\n{lines}")
        machine.path("/etc/ssl/certs/ca-certificates.crt").write_bytes(self.public.cert_pem.bytes())

    def image(self, origin: str, tag: str) -> str:
        """Return the digest of the image that `origin` has for `tag`."""

        def store(media_type: str, data: bytes) -> dict:
            self._objects[digest := str(Digest.of(data))] = data
            return {"mediaType": media_type, "digest": digest, "size": len(data)}

        with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as tar:
            tar.addfile(tarfile.TarInfo(Digest.of(f"{origin} {tag}".encode()).hex))
        layer = store("application/vnd.oci.image.layer.v1.tar+gzip", gzip.compress(archive.getvalue(), mtime=0))
        rootfs = {"type": "layers", "diff_ids": [str(Digest.of(archive.getvalue()))]}
        config = json.dumps({"architecture": HERE, "os": "linux", "rootfs": rootfs}).encode()
        described = store("application/vnd.oci.image.config.v1+json", config)
        manifest = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": described, "layers": [layer]}
        digest = store(OCI_MANIFEST, json.dumps(manifest).encode())["digest"]
        self.origins[digest] = self.origins[described["digest"]] = origin
        return digest

    async def answer(self, request: web.BaseRequest) -> web.Response:
        host = request.host.partition(":")[0]
        kind = self._kinds.get(host, "empty")
        if request.path == "/token":
            return web.json_response({"token": host})
        if kind == "token" and request.headers.get("Authorization") != f"Bearer {host}":
            challenge = f'Bearer realm="https://{host}/token",service="{host}"'
            return web.Response(status=401, headers={"WWW-Authenticate": challenge})
        if not (asked := re.fullmatch(r"(.*)/v2/(.+)/(?:manifests|blobs)/(.+)", request.path)):
            return web.json_response({})
        self.requests.append(f"{host}{request.path}")
        origin = f"{'www.' * (kind == 'website' and request.secure)}{host}{asked[1]}/{asked[2]}"
        digest = asked[3] if asked[3].startswith("sha256") else self.image(origin, asked[3])
        if kind == "empty" or digest not in self._objects:
            return web.json_response({"errors": [{"code": "MANIFEST_UNKNOWN"}]}, status=404)
        headers = {"Docker-Content-Digest": digest, "Content-Type": OCI_MANIFEST}
        return web.Response(body=self._objects[digest], headers=headers)


@asynccontextmanager
async def open_places(lab: Lab) -> AsyncIterator[Places]:
    """Add the addresses to the lab's bridge, and serve them."""
    places = Places(lab.gateway)
    bridge = (await run("ip", "-oneline", "address", "show", "to", lab.gateway)).split()[1]
    for address in {places.address(kind) for kind in ADDRESSES}:
        await run("ip", "address", "add", f"{address}/32", "dev", bridge)
    listeners = [("trusted", 443, places.public), ("own CA", 443, places.own), ("website", 443, places.own)]
    async with AsyncExitStack() as stack:
        runner = web.ServerRunner(web.Server(places.answer, access_log=None), shutdown_timeout=0.1)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        for kind, port, authority in [*listeners, ("website", 80, None), ("http", 80, None), ("http", 5000, None)]:
            context = authority and ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            if authority:
                authority.issue_cert("*.lab.test", HUB).configure_cert(context)
            await web.TCPSite(runner, places.address(kind), port, ssl_context=context).start()
        yield places


def write_files(machine: Booted, files: dict[str, str]) -> None:
    for path, text in files.items():
        machine.path(path).parent.mkdir(parents=True, exist_ok=True)
        machine.path(path).write_bytes(text.encode())


async def checksums(machine: Booted, *directories: str) -> str:
    return await machine.run(f"find {' '.join(directories)} -type f -exec sha256sum {{}} + 2>/dev/null | sort")
