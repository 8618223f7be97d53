"""What a real agent reports of a prefetched image and of a wrong argument, and what it logs when it is stopped."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import aiohttp
import pytest

from mirror.core.oci import OCI_MANIFEST, Digest
from tests.lab.process import CommandError, run
from tests.support.ports import free_port
from tests.support.serving import HOST, Heard, answering, scripted

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

COMMAND = (sys.executable, "-m", "mirror")
CONFIG, LAYER = b'{"os": "linux"}', b"layer" * 1000
MANIFEST = json.dumps(
    {
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": {"digest": str(Digest.of(CONFIG)), "size": len(CONFIG)},
        "layers": [{"digest": str(Digest.of(LAYER)), "size": len(LAYER)}],
    }
).encode()


@asynccontextmanager
async def running(directory: Path, registry_url: str, log: list[str]) -> AsyncGenerator[str]:
    """An agent for `registry.test`; yields its URL. Afterwards `log` has what it logged while it ran and stopped."""
    ports = {name: free_port() for name in ("client", "peer", "publish", "router", "metrics")}
    agent = await asyncio.create_subprocess_exec(
        *(*COMMAND, "serve", "--grace-s=1", "--prefetch-disk-percent-max=100", "--disk-free-min=0"),
        *(f"--{name}-port={port}" for name, port in ports.items()),
        *(f"--{name}-dir={directory / name}" for name in ("layout", "spool", "registries")),
        f"--registries=registry.test={registry_url}",
        stderr=asyncio.subprocess.PIPE,
    )
    assert agent.stderr is not None
    try:
        await agent.stderr.readuntil(b"answers pulls")
        yield f"http://{HOST}:{ports['client']}"
    finally:
        agent.terminate()
        log.append((await agent.communicate())[1].decode())


@pytest.mark.slow
async def test_an_image_that_is_prefetched_and_then_pulled_counts_once(tmp_path: Path) -> None:
    objects = {"manifests/v1": MANIFEST} | {f"blobs/{Digest.of(each)}": each for each in (CONFIG, LAYER)}
    size = sum(map(len, objects.values()))

    async def registry(heard: Heard, writer: asyncio.StreamWriter) -> None:
        data = next((each for path, each in objects.items() if path in heard.path), MANIFEST)
        headers = [f"Content-Type: {OCI_MANIFEST}", f"Content-Length: {len(data)}"]
        headers += [f"Docker-Content-Digest: {Digest.of(data)}"]
        await answering("200 OK", headers, data if heard.method == "GET" else b"")(heard, writer)

    async with (
        scripted(registry) as server,
        running(tmp_path, server.url, []) as url,
        aiohttp.ClientSession(url) as client,
    ):

        async def pull_and_count() -> tuple[int, int]:
            for path, data in objects.items():
                assert await (await client.get(f"/v2/app/{path}?ns=registry.test")).read() == data
            here = (await (await client.get("/-/api/savings")).json())["here"]
            return here["bytes"], here["pulls"]

        await run(*COMMAND, "prefetch", "registry.test/app:v1", "--wait", "--agent", url)
        assert await pull_and_count() == (size, 1)
        status = await run(*COMMAND, "status", "--agent", url)
        assert "saved:      0 B of registry traffic, 0% of" in status
        assert "images:     1 pulled in the cluster, 1 on this node" in status
        assert "registry.test/app:v1" in await run(*COMMAND, "images", "--agent", url), "push is off"
        assert await pull_and_count() == (2 * size, 2), "the second pull is a saving"


@pytest.mark.slow
async def test_status_claims_no_share_of_a_pull_whose_layer_bypassed_the_agent(tmp_path: Path) -> None:
    async def registry(heard: Heard, writer: asyncio.StreamWriter) -> None:
        if "/blobs/" in heard.path:
            await answering("401 Unauthorized", ["Content-Length: 0"])(heard, writer)
        else:
            headers = [f"Content-Type: {OCI_MANIFEST}", f"Content-Length: {len(MANIFEST)}"]
            await answering("200 OK", headers, MANIFEST if heard.method == "GET" else b"")(heard, writer)

    async with (
        scripted(registry) as server,
        running(tmp_path, server.url, []) as url,
        aiohttp.ClientSession(url) as client,
    ):
        for path in (f"manifests/{Digest.of(MANIFEST)}", f"blobs/{Digest.of(LAYER)}"):
            await (await client.get(f"/v2/app/{path}?ns=registry.test")).read()
        status = await run(*COMMAND, "status", "--agent", url)
    assert "bypassed:   all or part of 1 recent pull" in status
    assert "saved:      0 B of registry traffic\n" in status


@pytest.mark.slow
async def test_running_out_of_the_grace_period_logs_no_traceback(tmp_path: Path) -> None:
    async def endless(heard: Heard, writer: asyncio.StreamWriter) -> None:
        await answering("200 OK", ["Content-Length: 1000000000"])(heard, writer)
        while not writer.is_closing():
            writer.write(bytes(100_000))
            await asyncio.sleep(0.05)

    log: list[str] = []
    async with scripted(endless) as server, aiohttp.ClientSession() as client:
        async with running(tmp_path, server.url, log) as url:
            response = await client.get(f"{url}/v2/app/blobs/{Digest.of(LAYER)}?ns=registry.test")
            assert await response.content.read(1)
        response.close()
    assert "graceful shutdown exceeded" in log[0]
    assert "Traceback" not in log[0]


@pytest.mark.slow
async def test_herd_says_that_it_expects_a_digest_if_it_gets_an_images_name(tmp_path: Path) -> None:
    async with running(tmp_path, f"http://{HOST}:{free_port()}", []) as url:
        herd = (*COMMAND, "herd", "--agent", url)
        with pytest.raises(CommandError, match=r"expected a layer's digest .* `skvaller explain IMAGE` lists"):
            await run(*herd, "nginx:1.27")
        with pytest.raises(CommandError, match="a registry is a host name"):
            await run(*herd, str(Digest.of(LAYER)), "--registry=no host")
        assert "no node is downloading it" in await run(*herd, str(Digest.of(LAYER)), "--registry=registry.test")
