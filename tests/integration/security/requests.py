"""Requests to an agent's client listener, and a registry that authorizes every client."""

import json
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager

from aiohttp import web

from mirror.core.oci import OCI_MANIFEST, Digest
from tests.integration.agents import (
    MIRROR_PORT,
)
from tests.lab import Node
from tests.lab.images import HERE


async def ask(node: Node, path: str, registry: str, *options: str) -> tuple[int, str]:
    """Send a request to a node's agent as a runtime would, or to a job agent as a job would. Return status and
    headers.
    """
    listener = f"{node.address}:{MIRROR_PORT}" if node.is_pod else "127.0.0.1:29990"
    url = f"http://{listener}/v2/{path}?ns={registry}"
    accept = "Accept: application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json"
    curl = ("curl", "--silent", "--max-time", "20", "--header", accept, "--dump-header", "-", "--output", "/dev/null")
    head = await node.run(*curl, *options, url)
    return int(re.findall(r"^HTTP/\S+ (\d+)", head, re.MULTILINE)[-1]), head


def listing(layer: Digest, size: int, diff_ids: Sequence[Digest] = ()) -> dict[str, bytes]:
    """Return the objects of an image, by tag and digest, that lists a layer which its registry does not have."""
    rootfs = {"type": "layers", "diff_ids": list(map(str, diff_ids))}
    config = json.dumps({"architecture": HERE, "os": "linux", "rootfs": rootfs}).encode()
    manifest = {
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": {
            "mediaType": "application/vnd.oci.image.config.v1+json",
            "digest": str(Digest.of(config)),
            "size": len(config),
        },
        "layers": [{"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": str(layer), "size": size}],
    }
    data = json.dumps(manifest).encode()
    return {"v1": data, str(Digest.of(data)): data, str(Digest.of(config)): config}


@asynccontextmanager
async def registry_that_says_yes(host: str, port: int, image: dict[str, bytes]) -> AsyncGenerator[list[str]]:
    """Run a registry that answers every HEAD with 200, and serves only the objects in `image`. Yield its
    request log.
    """
    asked: list[str] = []

    async def answer(request: web.Request) -> web.Response:
        asked.append(f"{request.method} {request.path}")
        reference = request.path.rpartition("/")[2]
        body = image.get(reference)
        if request.method != "HEAD" and body is None:
            return web.Response(status=404)
        digest = reference if body is None else str(Digest.of(body))
        return web.Response(body=body, headers={"Content-Type": OCI_MANIFEST, "Docker-Content-Digest": digest})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, host, port).start()
        yield asked
    finally:
        await runner.cleanup()
