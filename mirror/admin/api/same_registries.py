"""Checks that a registry name means the same registry to other members as to this node.

Two clusters that share a secret and can reach each other merge into one, unless their `cluster` settings differ. Their
nodes then share resolved tags. If each cluster has its own registry under the same name, one cluster gets the other's
images.

To detect that mistake, the node asks its own registry for manifests that other members have recently *verified*: their
registry resolved a tag to that manifest. It asks by digest, so a tag that has moved since does not matter. A missing
manifest suggests a different registry, but the image may also have been deleted.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from mirror.core.content.source import Request
from mirror.core.errors import RefusedError, SourceError
from mirror.core.oci import Kind

if TYPE_CHECKING:
    from starlette.datastructures import QueryParams

    from mirror.admin.api.handler import Answer
    from mirror.core.content.source import Source
    from mirror.p2p.cluster.tags import ClusterTags, Verified

TAGS_MAX: Final = 8
"""The number of recent tags that are checked. Each costs one request to a registry."""
REGISTRY_S_MAX: Final = 5.0
"""The timeout for one request to a registry."""


def answer_same_registries(tags: ClusterTags, upstream: Source) -> Answer:
    """The handler that lists the tags which other members verified, but whose manifests this node's registry lacks."""

    async def answer(_: QueryParams) -> object:
        verified = tags.verified_elsewhere(TAGS_MAX)
        known = await asyncio.gather(*(_may_have(upstream, each) for each in verified))
        return {"unknown": [_as_json(each) for each, is_known in zip(verified, known, strict=True) if not is_known]}

    return answer


async def _may_have(upstream: Source, verified: Verified) -> bool:
    """Whether the registry may have the manifest. False only if it answers an anonymous request with 404."""
    try:
        async with asyncio.timeout(REGISTRY_S_MAX):
            await upstream.resolve(Request(verified.repository, Kind.MANIFEST, verified.digest))
    except RefusedError as error:
        return error.status != 404
    except SourceError, TimeoutError:
        pass
    return True


def _as_json(verified: Verified) -> dict[str, Any]:
    image = f"{verified.repository}:{verified.tag}"
    return {"image": image, "digest": str(verified.digest), "member": verified.member}
