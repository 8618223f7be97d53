"""A registry in memory, because a real one takes too long to receive thousands of images."""

import json
import os

from aiohttp import web

from mirror.core.oci import OCI_MANIFEST, Digest
from tests.integration.agents import CLIENT_PORT

BASE_LAYERS = 20
"""The layers that each image lists but that are never requested, as if the node had them."""


class Builds:
    """Each image has a new repository, tag, digests and token."""

    name = "ci.test"

    def __init__(self, url: str) -> None:
        self.url = url
        self._objects: dict[str, bytes] = {}

    async def serve(self, request: web.BaseRequest, _) -> web.Response:
        data = self._objects.get(request.path.rpartition("/")[2])
        if data is None:
            return web.Response(status=200 if request.path == "/v2/" else 404)
        headers = {"Docker-Content-Digest": str(Digest.of(data)), "Content-Length": str(len(data))}
        return web.Response(body=data, content_type=OCI_MANIFEST, headers=headers)

    async def request(self, node, images: int) -> None:
        """Request new images from a node's agent, and store nothing."""
        self._objects.clear()
        script = node.directory / "requests"
        script.write_text("next\n".join(self._build() for _ in range(images)))
        await node.run("curl", "--fail-early", "--config", script)

    def _build(self) -> str:
        """Add an image, and return curl's options for it."""
        tag = os.urandom(20).hex()
        config, layer = self._add(json.dumps({"os": "linux", "author": tag}).encode()), self._add(os.urandom(2000))
        base = [self._add(bytes([number])) for number in range(BASE_LAYERS)]
        manifest = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": [*base, layer]}
        self._objects[tag] = json.dumps(manifest).encode()
        self._add(self._objects[tag])
        lines = ["fail", "no-progress-meter", f"oauth2-bearer {tag * 30}", f'header "Accept: {OCI_MANIFEST}"']
        for path in f"manifests/{tag}", f"blobs/{config['digest']}", f"blobs/{layer['digest']}":
            lines += [f"url http://127.0.0.1:{CLIENT_PORT}/v2/{tag[:12]}/{path}?ns={self.name}", f"output {os.devnull}"]
        return "\n".join(lines) + "\n"

    def _add(self, data: bytes) -> dict:
        self._objects[digest := str(Digest.of(data))] = data
        return {"mediaType": "application/octet-stream", "digest": digest, "size": len(data)}
