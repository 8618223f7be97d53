"""The mirror port's rules that need no I/O: which names it serves, and which clients cannot fall back.

The *mirror port* is the listener on which a job agent serves public images to CI jobs.
"""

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
    - `registries` has the endpoints of each registry: its mirrors, and last the registry itself.
    - `policy` returns the current mirroring rules.
    """

    listed: Container[str]
    pushed: Container[str]
    registries: Registries
    policy: Callable[[], Policy]

    def allows(self, repository: Repository, reference: Reference) -> bool:
        """Whether the mirror port may serve this name.

        The registry must be listed, must not accept pushes, and the name must be mirrored. The registry's own endpoint
        must have no configured headers or client certificates: with those, a private image could look public.
        """
        registry = repository.registry
        if registry not in self.listed or registry in self.pushed:
            return False
        endpoint = self.registries.endpoints(registry)[-1]
        has_credentials = endpoint.headers or endpoint.client_certificates
        return not has_credentials and self.policy().mirrors(repository, reference)


def stays_with_mirror(request: Request) -> bool:
    """Whether the client may be unable to fall back to the registry in the middle of an image.

    Only Docker, containerd and BuildKit are known to be able to.
    """
    return not request.user_agent.startswith(("docker/", "containerd/", "buildkit/"))
