"""The mirror port's rules that need no I/O: which names it serves, and which clients cannot fall back to the
registry.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from mirror.core.content.source import Request
    from mirror.core.oci import Reference, Repository
    from mirror.pull.policy import Policy
    from mirror.upstream.endpoints import Registries


@dataclass(frozen=True, slots=True)
class JobRules:
    """Decides which names the mirror port serves.

    - `listed` is the setting `job_registries`.
    - `pushed` has the registries that accept pushes.
    - `policy` returns the current mirroring rules.
    """

    listed: Container[str]
    pushed: Container[str]
    registries: Registries
    policy: Callable[[], Policy]

    def allows(self, repository: Repository, reference: Reference) -> bool:
        """Whether the name is mirrored, and the agent reaches its registry without the operator's credentials."""
        registry = repository.registry
        if registry not in self.listed or registry in self.pushed:
            return False
        endpoint = self.registries.endpoints(registry)[-1]
        has_credentials = endpoint.headers or endpoint.client_certificates
        return not has_credentials and self.policy().mirrors(repository, reference)


def stays_with_mirror(request: Request) -> bool:
    """Whether the client may be one that cannot fall back to the registry in the middle of an image."""
    return not request.user_agent.startswith(("docker/", "containerd/", "buildkit/"))
