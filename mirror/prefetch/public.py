"""Checks whether an image is public, because automatic prefetching registers only public images with the runtime.

The check is an anonymous request to the registry. An image is treated as private if the agent always sends that
registry the operator's headers or client certificate.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError, RefusedError
from mirror.core.oci import Kind
from mirror.upstream.challenge import Challenge

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.oci import Reference, Repository
    from mirror.pull.policy import Policy
    from mirror.upstream.endpoints import Endpoint
    from mirror.upstream.source import Authorizer


class PublicImages:
    """Asks registries whether an image is public, or whether it exists.

    `registries` sends the requests. `policy` returns the current rules, and `endpoint` a registry's connection
    settings.
    """

    def __init__(
        self, registries: Authorizer, policy: Callable[[], Policy], endpoint: Callable[[str], Endpoint]
    ) -> None:
        self._registries = registries
        self._policy = policy
        self._endpoint = endpoint

    def is_open(self, registry: str) -> bool:
        """Whether every client gets the images of a registry that the cluster holds."""
        return self._policy().is_open(registry)

    def check_rules(self, repository: Repository, reference: Reference) -> None:
        """Raise `NotFoundError` unless the operator's rules allow fetching the image automatically."""
        if not self._policy().mirrors(repository, reference):
            raise NotFoundError(f"{repository} is not mirrored")

    async def check(self, repository: Repository, reference: Reference) -> None:
        """Raise `mirror.core.errors.SourceError` unless an anonymous client may pull the image."""
        self.check_rules(repository, reference)
        endpoint = self._endpoint(repository.registry)
        if endpoint.headers or endpoint.client_certificates:  # the agent's requests would not be anonymous
            raise NotFoundError(f"{repository.registry} is configured with headers or a client certificate")
        await self.check_exists(repository, reference)

    async def check_exists(
        self, repository: Repository, reference: Reference, authorization: str | None = None
    ) -> None:
        """Raise `mirror.core.errors.SourceError` unless the registry serves the image.

        The request has the given Authorization header. If the registry responds with a challenge, an anonymous token is
        tried.
        """
        request = Request(repository, Kind.MANIFEST, reference, authorization=authorization)
        try:
            await self._registries.authorize(request)
        except RefusedError as refusal:
            challenge = Challenge.find(refusal.headers) if refusal.status == 401 else None
            if challenge is None:
                raise
            token = await self._registries.token_for_anybody(repository.registry, challenge)
            await self._registries.authorize(replace(request, authorization=f"Bearer {token}"))
