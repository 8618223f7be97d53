"""Says which repositories are *open*: every client on every node gets their objects, under any name."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from mirror.core.oci import Repository
from mirror.p2p.cluster.grant_clients import ANYBODY

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.p2p.cluster.grants import Grants
    from mirror.pull.policy import Policy


@dataclass(frozen=True, slots=True)
class OpenRepositories:
    """The public repositories, the pushed ones, and those of a registry with `authorize = "open"`."""

    grants: Grants
    policy: Callable[[], Policy]
    is_pushed: Callable[[Repository], bool]

    def __contains__(self, repository: object) -> bool:
        assert isinstance(repository, Repository)
        return self.is_unchecked(repository) or bool(self.grants.last(repository, [ANYBODY]))

    def is_unchecked(self, repository: Repository) -> bool:
        """Whether a repository is open whatever any registry says."""
        return self.policy().is_open(repository.registry) or self.is_pushed(repository)
