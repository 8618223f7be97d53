"""Remembers the pulls that this node has admitted, and looks up the grants of passwords."""

from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache
from mirror.pull.access.clients import Shown
from mirror.pull.access.guesses import Guesses

if TYPE_CHECKING:
    from collections.abc import Hashable

    from cachetools import TTLCache

    from mirror.core.oci import Repository
    from mirror.pull.access.clients import Client
    from mirror.pull.access.open_here import OpenHere

PULL_S: Final = 300.0
"""How long one answer admits the blobs of a pull. A refusal on any node ends that time."""
STAND_IN_PULL_S: Final = 3600.0
"""Replaces `PULL_S` if a grant has admitted a pull with a stand-in. The registry cannot verify a stand-in."""
SAME_OUTAGE_S: Final = 30.0
"""How long a client that a grant has admitted downloads manifests without another wait for the registry."""


class Admissions:
    """An admission is for one client and all objects of one repository."""

    def __init__(self, open_here: OpenHere) -> None:
        self._open = open_here
        self._guesses = Guesses()
        self._pulls: TTLCache[Hashable, None] = expiring_cache(PULL_S)
        self._stand_in_pulls: TTLCache[Hashable, None] = expiring_cache(STAND_IN_PULL_S)
        self._in_outage: TTLCache[Hashable, None] = expiring_cache(SAME_OUTAGE_S)

    def begin(self, repository: Repository, client: Client) -> None:
        """Record that the registry has admitted a pull."""
        self._pulls[repository, client.hashes[0]] = None
        self._in_outage.pop((repository, client.hashes[0]), None)

    def begin_in_outage(self, repository: Repository, client: Client) -> None:
        """Record that a grant has admitted a pull."""
        for admitted in self._pulls, self._stand_in_pulls, self._in_outage:
            admitted[repository, client.hashes[0]] = None

    def end(self, repository: Repository, client: Client) -> None:
        """End a client's running pulls."""
        for admitted in self._pulls, self._stand_in_pulls, self._in_outage:
            admitted.pop((repository, client.hashes[0]), None)

    def is_pulling(self, repository: Repository, client: Client, *, has_stand_in: bool = False) -> bool:
        """Whether a client gets blobs without a request to the registry."""
        if has_stand_in and self._is_among(self._stand_in_pulls, repository, client):
            return True
        return self._is_among(self._pulls, repository, client)

    def is_in_outage(self, repository: Repository, client: Client) -> bool:
        """Whether a grant has just admitted this client, so that it need not wait again."""
        return self._is_among(self._in_outage, repository, client)

    def has_grant(self, repository: Repository, client: Client) -> bool:
        """Whether the registry last accepted this client's password."""
        return client.shown is Shown.PASSWORD and self._is_known(repository, client) is True

    def _is_among(self, admitted: TTLCache[Hashable, None], repository: Repository, client: Client) -> bool:
        if client.shown is Shown.PASSWORD and self._is_known(repository, client) is False:
            return False
        return (repository, client.hashes[0]) in admitted

    def _is_known(self, repository: Repository, client: Client) -> bool | None:
        """Look up a password's grant. Every admission by a password comes here, so that each guess is counted."""
        if self._guesses.are_used_up(repository):
            return False
        last = self._open.grants.last(repository, client.hashes)
        if not last and self._open.has_password(repository):
            self._guesses.add(repository, client.hashes[0])
        return last
