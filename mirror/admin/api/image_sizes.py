"""How large images are: what their manifests say of their layers and configurations, added up.

GET /-/image-sizes?digest=sha256:...&digest=...   on the port for peers: of images that this node has
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.admin.api.member_questions import COUNT_MAX
from mirror.admin.api.routes import QuestionError
from mirror.core.content.image_objects import image_objects
from mirror.core.oci import Digest, InvalidReferenceError

if TYPE_CHECKING:
    from starlette.datastructures import QueryParams

    from mirror.admin.api.routes import Answer
    from mirror.core.content.source import Source

IMAGES_ASKED_MAX: Final = 32
"""In one question, which has to fit into a request's line."""


async def image_size(store: Source, digest: Digest) -> int | None:
    """The bytes of an image that a store has; None if it does not have its manifest."""
    objects = await image_objects(store, digest)
    return None if objects is None else min(sum(objects.values()), COUNT_MAX)


def answer_image_sizes(store: Source) -> Answer:
    """Gives the sizes of images that this node has, by digest."""

    async def answer(query: QueryParams) -> object:
        try:
            digests = [Digest.parse(text) for text in query.getlist("digest")[:IMAGES_ASKED_MAX]]
        except InvalidReferenceError as error:
            raise QuestionError(400, f"digest: {error}") from error
        sizes = {str(digest): await image_size(store, digest) for digest in digests}
        return {"sizes": {digest: size for digest, size in sizes.items() if size is not None}}

    return answer
