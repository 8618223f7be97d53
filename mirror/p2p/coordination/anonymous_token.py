"""Opens a blob at the registry for a client that has no token.

Most registries require a token even for public images. A runtime fetches one only after a challenge (a 401), so a
runtime that got everything from peers has none. So the agent needs a token of its own when it moves such a runtime's
download from a slow peer to the registry.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from mirror.core.errors import RefusedError
from mirror.upstream.challenge import Challenge

if TYPE_CHECKING:
    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor
    from mirror.upstream.source import Authorizer


class WithAnonymousToken:
    """Wraps the registry, and answers its challenge with an anonymous token. `authorization` is the last such token."""

    def __init__(self, upstream: Source, tokens: Authorizer) -> None:
        self.authorization: str | None = None
        self._upstream = upstream
        self._tokens = tokens

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object with the client's own credentials."""
        return await self._upstream.resolve(request)

    async def open(self, request: Request) -> Content:
        """Open an object with the client's credentials, and with an anonymous token if the registry refuses those."""
        try:
            return await self._upstream.open(request)
        except RefusedError as refusal:
            if (challenge := Challenge.find(refusal.headers)) is None:
                raise
        self.authorization = f"Bearer {await self._tokens.token_for_anybody(request.repository.registry, challenge)}"
        return await self._upstream.open(replace(request, authorization=self.authorization))
