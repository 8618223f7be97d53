"""A source whose objects are all empty."""

import os

from mirror.core.content.source import Content, FileBody
from mirror.core.oci import OCTET_STREAM, Descriptor


class EmptyFiles:
    """A source that answers at once, and remembers its last body."""

    body = None

    async def open(self, request):
        self.body = FileBody(os.open(os.devnull, os.O_RDONLY), range(0))
        return Content(Descriptor(OCTET_STREAM, request.digest, 0), range(0), self.body, "peer")
