"""A blocking client for one agent's registry API. Commands such as `skvaller load`, `save` and `remove` use it.

A push or a removal is *confirmed* once enough nodes have stored it (`mirror.push.commits`).

An archive that is piped or compressed is first written to a *temporary copy* on disk (`mirror.push.archives`).
"""

import json
from contextlib import contextmanager
from functools import partial
from http.client import HTTPException, HTTPResponse
from typing import IO, TYPE_CHECKING, Final
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from mirror.core.oci import ACCEPT, MANIFEST_BYTES_MAX, OCTET_STREAM, Digest, Kind, manifest_media_type
from mirror.push.archives.limits import COPY_BYTES, CUT, ArchiveError
from mirror.push.manifests import InvalidManifestError
from mirror.push.variants import Variant, variants

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from contextlib import AbstractContextManager

    from mirror.core.oci import Repository
    from mirror.push.archives import Blob
    from mirror.push.catalog import Name

SILENCE_S_MAX: Final = 60.0
"""The default time after which a request fails if the agent neither sends nor accepts any bytes."""
CONFIRM_S_MAX: Final = 3 * 3600.0
"""The timeout for a request that waits until a push or a removal is confirmed. The agent has its own limit for that
wait, based on the image's size, so this timeout is meant for an agent that hangs.
"""
CHUNK_BYTES: Final = 16 * 1024 * 1024
"""The number of bytes per request when a blob is sent from an archive's temporary copy.

Each request's bytes are freed in the temporary copy once they are sent. So only about this many bytes take disk space
twice, in the temporary copy and in the agent's directory.
"""


class RegistryError(Exception):
    """The agent refused a request or did not respond.

    `status` is the HTTP status, or 0 without one. `code` is the OCI error code, if any.
    """

    def __init__(self, message: str, status: int = 0, code: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.code = code


class RegistryClient:
    """Talks to the agent at `url`. All methods can raise `RegistryError`.

    `token` is the push token. `silence_s` is the timeout for each read and write, except in requests that wait for a
    confirmation (`CONFIRM_S_MAX`).
    """

    def __init__(self, url: str, token: str = "", silence_s: float = SILENCE_S_MAX) -> None:
        self._url = url.rstrip("/")
        self._silence_s = silence_s
        self._opener = build_opener(ProxyHandler({}))
        self._headers = {"User-Agent": "skvaller", "Accept": ACCEPT}
        if token:
            self._headers["Authorization"] = f"Bearer {token}"

    def check_token(self) -> None:
        """Fail now if the agent does not accept the token."""
        with self._send("GET", "/v2/"):
            pass

    def has(self, repository: Repository, kind: Kind, digest: Digest) -> bool:
        """Whether a node that is up has an object."""
        try:
            with self._send("HEAD", f"/v2/{repository}/{kind.value}/{digest}"):
                return True
        except RegistryError as error:
            if error.status not in {404, 503}:  # 503: its holders do not answer
                raise
            return False

    def resolve(self, name: Name) -> Digest:
        """Return the digest that a name resolves to."""
        # GET, because an error response to HEAD has no message
        with self._send("GET", f"/v2/{name.repository}/manifests/{name.reference}") as response:
            return Digest.parse(response.headers["Docker-Content-Digest"])

    def open(self, repository: Repository, kind: Kind, digest: Digest) -> AbstractContextManager[HTTPResponse]:
        """Open an object for reading. Its bytes are not verified."""
        return self._send("GET", f"/v2/{repository}/{kind.value}/{digest}")

    def read(self, repository: Repository, kind: Kind, digest: Digest) -> bytes:
        """Return the bytes of a manifest or a configuration, verified against the digest."""
        with self.open(repository, kind, digest) as response:
            try:
                data = response.read(MANIFEST_BYTES_MAX)
            except OSError, HTTPException:
                data = b""
        if not digest.matches(data):
            raise RegistryError(f"{digest} arrived incomplete or with wrong bytes; try again")
        return data

    def variants(self, repository: Repository, root: Digest) -> list[Variant]:
        """The manifests of a pushed image."""
        try:
            return variants(root, partial(self.read, repository), partial(self.has, repository, Kind.MANIFEST))
        except InvalidManifestError as error:
            raise RegistryError(f"{root}: {error}") from error

    def push_blob(self, repository: Repository, blob: Blob, sent: Callable[[int], None]) -> None:
        """Upload a blob unless the cluster has it, and free the uploaded bytes in the archive's temporary copy.

        `sent` is called repeatedly with the number of bytes just sent. Raises `ArchiveError` and `RegistryError`.
        """
        # There are two ways to send a blob:
        # - Usually in one request. The parameter `size` lets the agent refuse beforehand a blob that does not fit.
        # - From a temporary copy (`blob.release` is set), in requests of `CHUNK_BYTES`. Each request frees disk space,
        #   so a blob that does not fit now may fit after all. `size` is therefore left out.
        step, query = (CHUNK_BYTES, "") if blob.release else (blob.size, f"&size={blob.size}")
        with self._send("POST", f"/v2/{repository}/blobs/uploads/?mount={blob.digest}{query}", b"") as response:
            if response.status == 201:  # the mount succeeded: the cluster already has the blob
                return
            location = response.headers["Location"]
        with blob.open() as file:
            # An empty blob needs one request too.
            for start in range(0, max(1, blob.size), max(1, step)):
                end = min(start + step, blob.size)
                method, query = ("PUT", f"?digest={blob.digest}") if end == blob.size else ("PATCH", "")
                headers = {"Content-Type": OCTET_STREAM, "Content-Length": str(end - start)}
                try:
                    with self._send(method, location + query, _chunks(file, end - start, sent), headers):
                        pass
                except RegistryError as error:
                    if error.code == "DIGEST_INVALID":
                        raise ArchiveError(f"{blob.digest} is damaged; copy or save the archive again") from error
                    raise
                if blob.release:
                    blob.release(end)

    def push_manifest(
        self, name: Name, data: bytes, *, is_partial: bool = False, replaces: str | None = None, is_pinned: bool = False
    ) -> None:
        """Push a manifest, and wait until the push is confirmed.

        - `is_partial` allows an index to list manifests that were not pushed.
        - `replaces`, unless it is None, is a condition: the digest that the name must currently have, or "" if the name
          must not exist. If the condition fails, the agent responds with 412.
        - `is_pinned` matters if the name is a digest. Such a name is usually just a step in the push of an index, so
          the agent removes it when an index that lists the digest is pushed. A pinned name stays.
        """
        query = []
        if is_partial:
            query.append("partial=true")
        if is_pinned:
            query.append("pinned=true")
        if replaces is not None:
            query.append(f"replaces={replaces}")
        path = f"/v2/{name.repository}/manifests/{name.reference}?{'&'.join(query)}".removesuffix("?")
        with self._send("PUT", path, data, {"Content-Type": manifest_media_type(data) or ""}, CONFIRM_S_MAX):
            pass

    def remove(self, name: Name) -> None:
        """Remove a tag, or a digest with all its tags. The agent also removes the referrers that lose their subject."""
        with self._send("DELETE", f"/v2/{name.repository}/manifests/{name.reference}", timeout_s=CONFIRM_S_MAX):
            pass

    @contextmanager
    def _send(
        self,
        method: str,
        path: str,
        body: bytes | Iterable[bytes] | None = None,
        headers: dict[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> Iterator[HTTPResponse]:
        request = Request(self._url + path, body, self._headers | (headers or {}), method=method)  # noqa: S310
        try:
            response = self._opener.open(request, timeout=timeout_s or self._silence_s)
        except HTTPError as error:
            raise _refusal(error) from error
        except (OSError, HTTPException) as error:
            reason = getattr(error, "reason", error)
            raise RegistryError(f"the connection to the agent failed ({reason}); its log may say why") from error
        with response:
            yield response


def _chunks(file: IO[bytes], size: int, sent: Callable[[int], None]) -> Iterator[bytes]:
    while size:
        chunk = file.read(min(size, COPY_BYTES))
        if not chunk:
            raise ArchiveError(CUT)
        yield chunk
        size -= len(chunk)
        sent(len(chunk))


def _refusal(error: HTTPError) -> RegistryError:
    with error:
        try:
            first = json.loads(error.read(4096))["errors"][0]
            return RegistryError(str(first["message"]), error.code, str(first.get("code")))
        except ValueError, LookupError, TypeError, OSError:
            return RegistryError(f"the agent answered {error.code} {error.reason}", error.code)
