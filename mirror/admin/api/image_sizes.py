"""Computes the size of an image by adding up the layers and configurations that its manifests list.

GET /-/image-sizes?digest=sha256:...&digest=...   on the peer port: the sizes of images that this node has
"""

from typing import TYPE_CHECKING, Final

from mirror.admin.api.handler import ApiRequestError
from mirror.admin.api.member_questions import COUNT_MAX
from mirror.core.content.image_objects import image_objects
from mirror.core.oci import Digest, InvalidReferenceError

if TYPE_CHECKING:
    from starlette.datastructures import QueryParams

    from mirror.admin.api.handler import Answer
    from mirror.core.content.source import Source

IMAGES_ASKED_MAX: Final = 32
"""The maximum number of digests in one request, so that they fit into the HTTP request line. Further ones are
ignored.
"""


async def image_size(store: Source, digest: Digest) -> int | None:
    """The size in bytes of an image in a store, or None if the store lacks its manifest.

    For an index, this is usually the size of the image for this machine's platform (see `image_objects`).
    """
    objects = await image_objects(store, digest)
    return None if objects is None else min(sum(objects.values()), COUNT_MAX)


def answer_image_sizes(store: Source) -> Answer:
    """Return the handler through which other members get the sizes of this node's images, by digest."""

    async def answer(query: QueryParams) -> object:
        try:
            digests = [Digest.parse(text) for text in query.getlist("digest")[:IMAGES_ASKED_MAX]]
        except InvalidReferenceError as error:
            raise ApiRequestError(400, f"digest: {error}") from error
        sizes = {str(digest): await image_size(store, digest) for digest in digests}
        return {"sizes": {digest: size for digest, size in sizes.items() if size is not None}}

    return answer
