"""A stand-in for containerd, which makes the same requests and writes the same files.

It speaks TLS to an agent that has a key. It downloads three layers at a time, resumes a body that breaks off, and falls
back to the registry if the agent fails a request. It checks the length and the start of each object, but not the zeros
that follow.
"""

import asyncio
import json
import re
import shutil
import time
from contextlib import AbstractAsyncContextManager, suppress
from typing import BinaryIO

from tests.benchmark.slow_motion import registry
from tests.benchmark.slow_motion.client import Response, request
from tests.benchmark.slow_motion.network import HUB_ADDRESS
from tests.benchmark.slow_motion.node import Node
from tests.benchmark.slow_motion.registry import Blob, Image, Rate

AGENT, REGISTRY = ("127.0.0.1", 29990), (HUB_ADDRESS, registry.PORT)
HEADERS = "User-Agent: containerd/v2.1.0", f"Accept: {registry.INDEX}, {registry.MANIFEST}, */*"
LOGIN = "Authorization: Basic dGVhbTp3b3Jk"
STORE_BYTES_PER_S = 1e9
"""How fast the runtime stores one layer."""
BREAKS_MAX = 3
"""How often containerd reopens a body without getting a further byte."""
PULL_S_MAX = 300.0


class PullError(Exception):
    """containerd would have failed the pull."""


class Pull:
    """One pull by tag. `metadata_s` is the time until it had the tag, the manifests and the config."""

    def __init__(self, node: Node, *, direct: bool) -> None:
        self.seconds = self.metadata_s = 0.0
        self.fallbacks = 0
        self.error = ""
        self._node, self._content_dir = node, node.content_dir
        self._servers = [REGISTRY] if direct else [AGENT, REGISTRY]
        self._headers = list(HEADERS)
        self._login: list[str] = []
        self._slots = asyncio.Semaphore(3)

    async def run(self, image: Image) -> None:
        began = time.monotonic()
        self._login = [LOGIN] * image.is_private
        try:
            async with asyncio.timeout(PULL_S_MAX), asyncio.TaskGroup() as layers:
                reference = image.index.digest if image.by_digest else image.tag
                await self._ask_in_turn(f"manifests/{reference}", image.index, None)
                if image.is_private:  # containerd downloads without a login until it is challenged again
                    self._headers = list(HEADERS)
                await self._download("manifests", image.index)
                await self._download("manifests", image.manifest)
                await self._download("blobs", image.config)
                self.metadata_s = time.monotonic() - began
                for layer in image.layers:
                    layers.create_task(self._download("blobs", layer))
        except* (PullError, TimeoutError) as errors:
            self.error = repr(errors.exceptions[0])
        self.seconds = time.monotonic() - began

    async def _download(self, kind: str, blob: Blob) -> None:
        name, breaks = blob.digest.removeprefix("sha256:"), 0
        ingest = self._content_dir / "ingest" / name
        async with self._slots:
            ingest.mkdir()
            (ingest / "ref").write_text(f"k8s.io/1/layer-{blob.digest}")
            with (ingest / "data").open("wb", buffering=0) as file:
                while (had := file.tell()) < blob.size:
                    await self._ask_in_turn(f"{kind}/{blob.digest}", blob, file)
                    breaks = 0 if file.tell() > had else breaks + 1
                    if breaks > BREAKS_MAX:
                        raise PullError(f"{blob.digest} keeps breaking off")
            (ingest / "data").rename(self._content_dir / "blobs/sha256" / name)
            shutil.rmtree(ingest)

    async def _ask_in_turn(self, path: str, blob: Blob, file: BinaryIO | None) -> None:
        """Append to `file` what the first working server sends. Without a file, only resolve the path."""
        for server in self._servers:
            with suppress(OSError):
                return await self._ask(server, f"/v2/{registry.REPOSITORY}/{path}?ns={registry.NAME}", blob, file)
            self.fallbacks += 1
        raise PullError(f"no server has {path}")

    async def _ask(self, server: tuple[str, int], path: str, blob: Blob, file: BinaryIO | None) -> None:
        rest = [f"Range: bytes={file.tell()}-"] if file and file.tell() else []
        for _ in range(3):  # a challenge, a redirect and the object
            line = f"{'GET' if file else 'HEAD'} {path}"
            async with self._request(server, line, *self._headers, *rest) as response:
                if response.status == 401:
                    self._headers = [*HEADERS, f"Authorization: Bearer {await self._log_in(response)}"]
                elif response.status == 307:
                    path = response.headers["location"]
                elif response.status != (206 if rest else 200):
                    break
                elif response.headers["docker-content-digest"] != blob.digest:
                    raise PullError(f"{path} has the wrong digest")
                else:
                    return await _store(response, blob, file) if file else None
        raise ConnectionError(f"the status is {response.status}")

    def _request(self, server: tuple[str, int], *lines: str) -> AbstractAsyncContextManager[Response]:
        return request(self._node.link, server, *lines, tls=server == AGENT and self._node.has_key)

    async def _log_in(self, challenge: Response) -> str:
        """Return a token from the realm that a challenge names, which for a private image is the agent's."""
        own = re.search(r'realm="https?://127.0.0.1:\d+([^"]+)"', challenge.head)
        line = f"GET {own[1] if own else '/token'}?scope=repository:{registry.REPOSITORY}:pull"
        async with self._request(AGENT if own else REGISTRY, line, *self._login) as response:
            if response.status == 307:  # the agent leaves this login to the runtime
                return await self._log_in(response)
            if response.status != 200:
                raise ConnectionError(f"the status of the token request is {response.status}")
            return json.loads(await response.read(int(response.headers["content-length"])))["token"]


async def _store(response: Response, blob: Blob, file: BinaryIO) -> None:
    """Append the body to the file, until it ends or breaks off. containerd does not resume after a reset."""
    rate, start = Rate(STORE_BYTES_PER_S), blob.start[file.tell() :]
    with suppress(ConnectionError):
        try:
            if await response.read(len(start)) != start:
                raise PullError(f"{blob.digest} has wrong bytes")
            file.write(start)
            while file.tell() < blob.size:
                size = await response.skip()
                await rate.take(size)
                file.truncate(file.seek(file.tell() + size))
        except ConnectionResetError as error:
            raise PullError(f"the connection for {blob.digest} was reset") from error
    if file.tell() > blob.size:
        raise PullError(f"{blob.digest} is too long")
