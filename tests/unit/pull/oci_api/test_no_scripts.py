"""Nothing that a registry sends can run as a page on the client port, which is the live page's origin."""

import pytest

from mirror.core.oci import Digest
from tests.support.serving import answering, scripted
from tests.unit.pull.oci_api.mirror_client import mirror_of

PAGE = b'{"mediaType": "text/html", "a": "<script>alert(1)</script>"}'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "media_type", "path"),
    [
        (403, "text/html", "manifests/v1"),
        (404, "", f"blobs/{Digest.of(PAGE)}"),
        (200, "text/html", f"manifests/{Digest.of(PAGE)}"),
        (200, "image/svg+xml", "tags/list"),
    ],
)
async def test_a_body_of_a_type_that_the_registry_chose_is_sandboxed(status, media_type, path):
    headers = [f"Content-Length: {len(PAGE)}", *([f"Content-Type: {media_type}"] if media_type else [])]
    async with scripted(answering(f"{status} Answer", headers, PAGE)) as server, mirror_of(server) as session:
        async with session.get(f"/v2/lib/app/{path}?ns=registry.test") as response:
            assert (response.status, await response.read()) == (status, PAGE)
            assert response.headers["Content-Security-Policy"] == "sandbox; default-src 'none'"
            assert response.headers["X-Content-Type-Options"] == "nosniff"


async def test_a_blob_is_always_served_as_bytes():
    headers = [f"Content-Length: {len(PAGE)}", "Content-Type: text/html"]
    async with scripted(answering("200 OK", headers, PAGE)) as server, mirror_of(server) as session:
        async with session.get(f"/v2/lib/app/blobs/{Digest.of(PAGE)}?ns=registry.test") as response:
            assert response.headers["Content-Type"] == "application/octet-stream"
