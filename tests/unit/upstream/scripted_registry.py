"""The requests and headers for a scripted registry, and the agent's client for it."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

from mirror.core.content.source import Request
from mirror.core.oci import Digest, Kind, Repository, Tag
from mirror.upstream.endpoints import Endpoint, Registries
from mirror.upstream.source import Upstream
from tests.support.upstreams import upstream_of

REGISTRY = "registry.test"
REPOSITORY = Repository(REGISTRY, "lib/app")
BLOB = b"0123456789" * 10
DIGEST = Digest.of(BLOB)
TYPE = "Content-Type: application/vnd.oci.image.manifest.v1+json"
NAMED = f"Docker-Content-Digest: {DIGEST}"


def wanted(reference: Digest | Tag = DIGEST, **fields: object) -> Request:
    kind = Kind.MANIFEST if isinstance(reference, Tag) else Kind.BLOB
    return Request(REPOSITORY, fields.pop("kind", kind), reference, **fields)  # type: ignore[arg-type]


@asynccontextmanager
async def upstream_at(url: str, ca_file: Path | None = None) -> AsyncGenerator[Upstream]:
    async with upstream_of(
        Registries({REGISTRY: (Endpoint(url, ca_files=(ca_file,) if ca_file else ()),)})
    ) as upstream:
        yield upstream
