"""Limits how fast a client can try passwords at the agent, which has no lockout as a registry has.

While the limit is reached, the agent recognizes no password for that repository, not even a right one: an exception
would show which guess is right. Pulls from a working registry go on, and other repositories and nodes are unaffected.
"""

import logging
from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache
from mirror.p2p.cluster.grant_table import REPOSITORIES_MAX

if TYPE_CHECKING:
    from collections.abc import Hashable

    from cachetools import TTLCache

    from mirror.core.oci import Repository

GUESSES_MAX: Final = 20
"""The number of different passwords without a grant that one node accepts for a repository within `WINDOW_S`.

Pods with several pull secrets try each of them. A password that is tried again counts once.
"""
WINDOW_S: Final = 60.0

log = logging.getLogger("mirror.access")


class Guesses:
    """The hashes of the recent passwords without a grant, for each repository."""

    def __init__(self) -> None:
        self._tried: TTLCache[Hashable, set[bytes]] = expiring_cache(WINDOW_S, REPOSITORIES_MAX)

    def are_used_up(self, repository: Repository) -> bool:
        """Whether the limit is reached."""
        return len(self._tried.get(repository, ())) >= GUESSES_MAX

    def add(self, repository: Repository, hashed: bytes) -> None:
        """Count a password that has no grant. Call this only while the limit is not reached."""
        self._tried.setdefault(repository, set()).add(hashed)
        if self.are_used_up(repository):
            log.warning(
                "%d unknown passwords were tried for %s, so this node serves it without its registry to no password "
                "for up to %.0f s",
                GUESSES_MAX,
                repository,
                WINDOW_S,
            )
