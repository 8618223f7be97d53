"""Keeps the passwords that the workloads' pod lends to its node's agent, for the first copies of private images.

A password is lent only while the registry accepts it for the repository. It stays in this agent's memory, and only jobs
for spare copies use it. Other nodes then copy from this one.
"""

from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache
from mirror.p2p.cluster.grant_table import REPOSITORIES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from cachetools import TTLCache

    from mirror.core.oci import Repository

LENT_S: Final = 900.0
"""How long a password outlasts the pod, which lends it again every minute."""
NEW_S: Final = 86400.0
"""How long a password that comes back does not count as new, so that it ends no pause of a refused job."""


class LentPasswords:
    """One Basic header for each repository. `doubt` is called with a password that the registry has refused a job."""

    def __init__(self, doubt: Callable[[Repository, str], None]) -> None:
        self._doubt = doubt
        self._passwords: TTLCache[Hashable, str] = expiring_cache(LENT_S, REPOSITORIES_MAX)
        self._seen: TTLCache[Hashable, None] = expiring_cache(NEW_S, 4 * REPOSITORIES_MAX)
        self._new: set[Repository] = set()

    def get(self, repository: Repository) -> str | None:
        """Return a repository's password, if one is lent."""
        return self._passwords.get(repository)

    def lend(self, repository: Repository, password: str) -> None:
        """Keep a password, unless the repository has another."""
        if self.get(repository) in {None, password}:
            self._passwords[repository] = password
            if (key := (repository, hash(password))) not in self._seen:
                self._seen[key] = None
                self._new.add(repository)

    def withdraw(self, repository: Repository, password: str) -> None:
        """Forget a password."""
        if self.get(repository) == password:
            del self._passwords[repository]

    def refused(self, repository: Repository, password: str) -> None:
        """Record that a job was refused, so that no other tries the password before it is checked again."""
        self.withdraw(repository, password)
        self._doubt(repository, password)

    def take_new(self) -> set[Repository]:
        """Return the repositories that have got a new password since the last call."""
        new = self._new
        self._new = set()
        return new
