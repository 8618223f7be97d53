"""The registry client of `skvaller load`, `save` and `remove`. It talks to one agent, and blocks."""

from __future__ import annotations

import io
import json
from contextlib import contextmanager
from http.client import HTTPException, HTTPResponse
from typing import TYPE_CHECKING, Final
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from mirror.content.platforms import HERE
from mirror.oci import ACCEPT, MANIFEST_BYTES_MAX, OCTET_STREAM, Digest, Kind, manifest_media_type
from mirror.push.archives import COPY_BYTES
from mirror.push.manifests import Manifest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from mirror.oci import Repository
    from mirror.push.archives import ArchiveWriter, Blob, Image
    from mirror.push.catalog import Name

SILENCE_S_MAX: Final = 60.0
CONFIRM_S_MAX: Final = 3 * 3600.0
"""The agent limits the wait for a second copy by the image's size. This only ends a wait for an agent that hangs."""


class RegistryError(Exception):
    """The agent refused or did not answer. `status` is 0 for the latter."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class RegistryClient:
    """Talks to the agent at `url`. All methods raise `RegistryError`."""

    def __init__(self, url: str, token: str = "") -> None:
        self._url = url.rstrip("/")
        self._headers = {"User-Agent": "skvaller", "Accept": ACCEPT}
        if token:
            self._headers["Authorization"] = f"Bearer {token}"

    def check_token(self) -> None:
        """Fail now if the agent does not accept the token."""
        with self._send("GET", "/v2/"):
            pass

    def missing(self, repository: Repository, blobs: Iterable[Blob]) -> list[Blob]:
        """The blobs that no node has."""
        return [blob for blob in blobs if not self._exists(f"/v2/{repository}/blobs/{blob.digest}")]

    def push_blob(self, repository: Repository, blob: Blob, sent: Callable[[int], None]) -> None:
        """Upload a blob. `sent` is called with the size of each chunk."""

        def chunks() -> Iterator[bytes]:
            with blob.open() as file:
                while chunk := file.read(COPY_BYTES):
                    yield chunk
                    sent(len(chunk))

        # The agent refuses a blob that does not fit here, before it is sent, when the answer can still be read.
        with self._send("POST", f"/v2/{repository}/blobs/uploads/?size={blob.size}", b"") as response:
            location = response.headers["Location"]
        headers = {"Content-Type": OCTET_STREAM, "Content-Length": str(blob.size)}
        with self._send("PUT", f"{location}?digest={blob.digest}", chunks(), headers):
            pass

    def push_manifests(self, name: Name, image: Image) -> None:
        """Give an image its name, once its blobs are pushed. Returns when the push is confirmed."""
        for digest, data in image.manifests.items():
            path = f"/v2/{name.repository}/manifests/{name.reference if digest == image.root else digest}"
            if digest == image.root or not self._exists(path):
                with self._send("PUT", path, data, {"Content-Type": manifest_media_type(data) or ""}, CONFIRM_S_MAX):
                    pass

    def remove(self, name: Name) -> None:
        """Remove a tag, or a digest with all its tags."""
        with self._send("DELETE", f"/v2/{name.repository}/manifests/{name.reference}", timeout_s=CONFIRM_S_MAX):
            pass

    def save(self, name: Name, archive: ArchiveWriter) -> None:
        """Write an image with all its platforms. Also raises `ArchiveError`."""
        with self._send("GET", f"/v2/{name.repository}/manifests/{name.reference}") as response:
            digest, data = Digest.parse(response.headers["Docker-Content-Digest"]), response.read(MANIFEST_BYTES_MAX)
        descriptor = {"mediaType": manifest_media_type(data), "digest": str(digest), "size": len(data)}
        archive.add_image(str(name), descriptor, self._save(name.repository, digest, data, archive, {}))

    def _save(
        self,
        repository: Repository,
        digest: Digest,
        data: bytes,
        archive: ArchiveWriter,
        saved: dict[Digest, Manifest | None],
    ) -> Manifest | None:
        """Write a manifest and all that it lists. Returns the image manifest for this machine, or else the first.

        `saved` has that result for each manifest that was written, since indexes may list one many times.
        """
        if not digest.matches(data):
            raise RegistryError(f"{digest} arrived incomplete or with wrong bytes; try again")
        manifest = Manifest.parse(data)
        if digest not in archive:
            archive.add_blob(digest, len(data), io.BytesIO(data))
        children = []
        for part in manifest.parts:
            path = f"/v2/{repository}/{part.kind.value}/{part.digest}"
            if part.kind is Kind.MANIFEST:
                if part.digest not in saved:
                    with self._send("GET", path) as response:
                        child = response.read(MANIFEST_BYTES_MAX)
                    saved[part.digest] = self._save(repository, part.digest, child, archive, saved)
                children.append(saved[part.digest])
            elif part.digest not in archive and (not part.foreign or self._exists(path)):
                with self._send("GET", path) as response:
                    archive.add_blob(part.digest, part.size, response)
        if "config" in manifest.document:
            return manifest
        platforms = [each.get("platform") or {} for each in manifest.document.get("manifests") or ()]
        is_here = [f"{each.get('os')}/{each.get('architecture')}" == HERE for each in platforms]
        return children[is_here.index(True)] if any(is_here) else next(iter(children), None)

    def _exists(self, path: str) -> bool:
        try:
            with self._send("HEAD", path):
                return True
        except RegistryError as error:
            if error.status not in {404, 503}:  # 503: its holders do not answer
                raise
            return False

    @contextmanager
    def _send(
        self,
        method: str,
        path: str,
        body: bytes | Iterable[bytes] | None = None,
        headers: dict[str, str] | None = None,
        timeout_s: float = SILENCE_S_MAX,
    ) -> Iterator[HTTPResponse]:
        request = Request(self._url + path, body, self._headers | (headers or {}), method=method)  # noqa: S310
        try:
            response = build_opener(ProxyHandler({})).open(request, timeout=timeout_s)
        except HTTPError as error:
            raise RegistryError(_reason(error), error.code) from error
        except (OSError, HTTPException) as error:
            reason = getattr(error, "reason", error)
            raise RegistryError(f"the connection to the agent failed ({reason}); its log may say why") from error
        with response:
            yield response


def _reason(error: HTTPError) -> str:
    with error:
        try:
            return str(json.loads(error.read(4096))["errors"][0]["message"])
        except (ValueError, LookupError, TypeError, OSError):
            return f"the agent answered {error.code} {error.reason}"
