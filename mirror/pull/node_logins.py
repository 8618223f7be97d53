"""Notices a runtime that has a login for a registry, and does not send it to the mirror.

That is the case for a login in containerd's configuration, and for `docker login`. A refused tag does not show it,
because a mistyped name is refused too. But a runtime that requests a layer has got the image's manifest. If the layer
is refused and the runtime does not come back for it, the runtime is downloading it from the registry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.errors import RefusedError
from mirror.core.oci import Kind, Tag
from mirror.upstream.bypasses import Cause

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor
    from mirror.pull.policy import Policy
    from mirror.upstream.bypasses import Bypasses


class NodeLogins:
    """Passes the runtime's requests to `source`, and reports refused layers to `bypasses`."""

    def __init__(self, source: Source, bypasses: Bypasses, policy: Callable[[], Policy]) -> None:
        self._source = source
        self._bypasses = bypasses
        self._policy = policy

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object. A resolved tag shows that its repository no longer lacks a login."""
        self._came_back(request)
        descriptor = await self._source.resolve(request)
        if isinstance(request.reference, Tag):
            self._bypasses.clear(*self._bypass(request))
        return descriptor

    async def open(self, request: Request) -> Content:
        """Open an object."""
        self._came_back(request)
        try:
            return await self._source.open(request)
        except RefusedError as refusal:
            # Some registries hide a private repository from an anonymous token with a 404.
            is_hidden = refusal.status == 404 and request.authorization is not None
            if request.kind is Kind.BLOB and (is_hidden or refusal.status in {401, 403}):
                self._bypasses.expect_login(request.reference, *self._bypass(request))
            raise

    def _came_back(self, request: Request) -> None:
        """Record a retry here, because a peer may serve it, so that it never reaches the server that challenged it."""
        self._bypasses.stop_expecting(request.reference)
        if request.authorization is not None:
            self._bypasses.stop_expecting(request.repository.registry)  # after a cache's challenge

    def _bypass(self, request: Request) -> tuple[Cause, str, str]:
        registry = request.repository.registry
        cause = Cause.PROTECTED if self._policy().is_protected(registry) else Cause.NODE_LOGIN
        return cause, registry, request.repository.name
