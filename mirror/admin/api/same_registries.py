"""Do the other members ask the same registries as this one?

Two clusters that have one secret, and reach each other, are one: their nodes tell each other what tags mean, also those
of a registry that only has the same name. Then one cluster gets images of the other. It shows in what members verified
of late: a registry knows the manifests of its own tags, also after a tag has moved on.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from mirror.core.content.source import Request
from mirror.core.errors import RefusedError, SourceError
from mirror.core.oci import ACCEPT, Kind

if TYPE_CHECKING:
    from starlette.datastructures import QueryParams

    from mirror.admin.api.routes import Answer
    from mirror.core.content.source import Source
    from mirror.p2p.cluster.tags import ClusterTags, Verified

TAGS_MAX: Final = 8
"""So many tags are looked at, the latest; each is one question to a registry."""
REGISTRY_S_MAX: Final = 5.0


def answer_same_registries(tags: ClusterTags, upstream: Source) -> Answer:
    """Gives the tags that other members verified, and whose manifests the registry does not know that this one asks."""

    async def answer(_: QueryParams) -> object:
        verified = tags.verified_elsewhere(TAGS_MAX)
        known = await asyncio.gather(*(_knows(upstream, each) for each in verified))
        return {"unknown": [_shown(each) for each, is_known in zip(verified, known, strict=True) if not is_known]}

    return answer


async def _knows(upstream: Source, verified: Verified) -> bool:
    """Whether the registry knows a manifest, as far as it says so to somebody without credentials."""
    try:
        async with asyncio.timeout(REGISTRY_S_MAX):
            await upstream.resolve(Request(verified.repository, Kind.MANIFEST, verified.digest, accept=ACCEPT))
    except RefusedError as error:
        return error.status != 404
    except (SourceError, TimeoutError):
        pass
    return True


def _shown(verified: Verified) -> dict[str, Any]:
    image = f"{verified.repository}:{verified.tag}"
    return {"image": image, "digest": str(verified.digest), "member": verified.member}
