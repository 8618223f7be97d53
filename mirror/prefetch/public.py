"""Finds out whether the registry gives an image to anyone: only such images are pulled without being asked for.

The registry itself is asked, without credentials. What it wants to be asked about (`authorize = "upstream"`) is
private.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError, RefusedError
from mirror.core.oci import ACCEPT, Kind
from mirror.upstream.challenge import Challenge

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.oci import Reference, Repository
    from mirror.pull.policy import Policy
    from mirror.upstream.endpoints import Endpoint
    from mirror.upstream.source import Attesting


class PublicImages:
    """Asks the `registries`; `policy` are the rules in force, and `endpoint` is how a registry is reached."""

    def __init__(
        self, registries: Attesting, policy: Callable[[], Policy], endpoint: Callable[[str], Endpoint]
    ) -> None:
        self._registries = registries
        self._policy = policy
        self._endpoint = endpoint

    def check_rules(self, repository: Repository, reference: Reference) -> None:
        """Return if the operator's rules allow fetching an image without being asked to. Raises `NotFoundError`."""
        registry = repository.registry
        if self._policy().is_protected(registry):
            raise NotFoundError(f"{registry} is protected")
        if not self._policy().mirrors(repository, reference):
            raise NotFoundError(f"{repository} is not mirrored")

    async def check(self, repository: Repository, reference: Reference) -> None:
        """Return if anyone may have it. Raises `mirror.core.errors.SourceError`."""
        self.check_rules(repository, reference)
        endpoint = self._endpoint(repository.registry)
        if endpoint.headers or endpoint.client_certificates:  # it serves the agent what others do not get
            raise NotFoundError(f"{repository.registry} is asked with credentials of the operator")
        await self.check_exists(repository, reference)

    async def check_exists(
        self, repository: Repository, reference: Reference, authorization: str | None = None
    ) -> None:
        """Return if the registry serves an image to a client with this header. Raises
        `mirror.core.errors.SourceError`.
        """
        request = Request(repository, Kind.MANIFEST, reference, accept=ACCEPT, authorization=authorization)
        try:
            await self._registries.authorize(request)
        except RefusedError as refusal:
            challenge = Challenge.find(refusal.headers) if refusal.status == 401 else None
            if challenge is None:
                raise
            token = await self._registries.token_for_anybody(repository.registry, challenge)
            await self._registries.authorize(replace(request, authorization=f"Bearer {token}"))
