"""Remembers whom a registry last let pull from a repository, for all nodes and across restarts.

A *grant* is the registry's latest yes or no, for one repository and one client (`mirror.p2p.cluster.grant_clients`).
Only a later answer replaces it. Time does not, because a stable cluster may not pull for months. A no for a whole
registry *suspends* a password: its other grants stay, but apply again only after the registry has accepted it.

Every agent keeps all grants that it has seen (`mirror.p2p.cluster.grant_table`), and saves them
(`mirror.p2p.cluster.grants_file`). A few advertise each one (`mirror.p2p.cluster.grant_sharing`).
"""

import asyncio
import time
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Repository
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.grant_clients import ANYBODY, Form, added_by, closings, form_of
from mirror.p2p.cluster.grant_sharing import GrantSharing
from mirror.p2p.cluster.grant_table import DATE_BYTES, WHOLE_REGISTRY, Grant, GrantTable
from mirror.p2p.cluster.grants_file import GrantsFile
from mirror.p2p.cluster.keys import GRANT, WRAPPED_GROUP, repository_id

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Hashable, Iterator
    from pathlib import Path

    from cachetools import TTLCache

    from gossip import Node
    from mirror.p2p.cluster.grant_clients import ClientIds
    from mirror.p2p.cluster.password_hashes import PasswordHashes

RENEWAL_S: Final = 3600.0
"""The age at which an unchanged answer is published again."""
TAKE_BACK_S: Final = 86400.0
"""How long a refusal can be taken back. An operator sets `refused = "keep"` only after pulls have failed."""
SAVE_S: Final = 2.0
"""How often new grants are offered to other members, and saved if that is due."""
REVIEW_S: Final = 60.0
"""How often an agent looks for grants whose owners have left."""


class Grants:
    """The cluster's grants. Keep `run` running. The constructor blocks while it reads `file`.

    Without a `file`, grants last only while some agent runs. `is_held` returns whether any node has objects of the
    repository with an id.
    """

    def __init__(
        self,
        node: Node,
        file: Path | None,
        hashes: PasswordHashes,
        is_held: Callable[[bytes], bool],
        rng: random.Random,
    ) -> None:
        self._hashes = hashes
        self._node = node
        self._file = GrantsFile(file, self._keys)
        self._table = GrantTable(is_held)
        self._sharing = GrantSharing(node, self._table, rng)
        self._refused_at: TTLCache[Hashable, float] = expiring_cache(RENEWAL_S)  # when this agent learned of a refusal
        self._seen_changes = 0
        self._seen: dict[bytes, list[bytes]] = {}  # the keys of each group, as last read
        wrapped = []
        for key in self._file.read():
            if grant := Grant.parse(key):
                self._table.merge(grant)
            else:
                wrapped.append(key)
        hashes.learn(wrapped)
        if not set(hashes.wrapped) <= set(wrapped):
            self._file.changed()

    @property
    def hashes(self) -> PasswordHashes:
        """The hash keys, with those of earlier secrets that other members know."""
        self._read_cluster()
        return self._hashes

    def last(self, repository: Repository, client: ClientIds) -> bool | None:
        """Whether the registry last let this client pull. None if it has not answered."""
        grant = self._latest(repository_id(repository), client)
        return grant and self._is_in_force(grant) and not self.is_suspended(repository, client)

    def age_s(self, repository: Repository, client: ClientIds) -> float:
        """The age of the last answer, which is infinite if there is none."""
        self._read_cluster()
        return _age_s(self._table.get(repository_id(repository), client[0]))

    def is_suspended(self, repository: Repository, client: ClientIds) -> bool:
        """Whether the repository's registry has refused this password as such."""
        grant = self._latest(_registry_id(repository), client) if form_of(client[0]) is Form.PASSWORD else None
        return grant is not None and not grant.allows

    def has_password(self, repository: Repository, node: ClientIds) -> bool:
        """Whether the registry last let any password pull, with the credentials that `node` adds or with none."""
        return any(
            self._is_in_force(each) and not self.is_suspended(repository, [each.client])
            for each in self._of_form(repository, Form.PASSWORD, [ANYBODY, *node])
        )

    def has_any_yes(self, client: ClientIds) -> bool:
        """Whether any registry last let this client pull from any repository."""
        return any(map(self._table.has_any_yes, client))

    def answers(self, repository: Repository, form: Form, node: ClientIds | None = None) -> list[tuple[bool, float]]:
        """Return each answer for the clients of a form, with its age. `node` selects by the added credentials."""
        grants = self._of_form(repository, form, node)
        return [(each.allows, _age_s(each)) for each in grants if self._is_in_force(each) or not each.allows]

    def closed_s(self, repository: Repository, node: ClientIds) -> float:
        """How long ago a yes for this client without a password has ended. It is infinite if none has."""
        return self.age_s(repository, closings(node[0]))

    def allow(self, repository: Repository, client: ClientIds, since: float, renewal_s: float = RENEWAL_S) -> None:
        """Publish a yes, unless a refusal has followed it. That also ends a suspension.

        `since` is when the client logged in, on the event loop's clock. A token outlasts its password, and a slow
        answer can arrive after a later one.
        """
        identity = repository_id(repository)
        last = self.last(repository, client)
        scopes = identity, _registry_id(repository)
        if any(self._refused_at.get((scope, each), -inf) > since for scope in scopes for each in client):
            return
        self._resume(repository, client)
        if not last or self.age_s(repository, client) >= renewal_s:
            self._publish(identity, client[0], allows=True)

    def refuse(self, repository: Repository, client: ClientIds) -> None:
        """Publish a no. A password gets one only if it had a yes, so that guesses take no space."""
        identity = repository_id(repository)
        last = self.last(repository, client)
        form = form_of(client[0])
        if last and form is Form.NODE:
            self._publish(identity, closings(client[0])[0], allows=False)
        for each in client:  # agents with another current secret must see it too
            grant = self._table.get(identity, each)
            if (grant and grant.allows) or (each == client[0] and form is not Form.PASSWORD):
                self._publish(identity, each, allows=False)
        self._refused_at[identity, client[0]] = asyncio.get_running_loop().time()

    def suspend(self, repository: Repository, client: ClientIds) -> None:
        """Suspend a password at the repository's registry, if it has a yes for any repository."""
        if not self.is_suspended(repository, client):
            for each in filter(self._table.has_any_yes, client):
                self._publish(_registry_id(repository), each, allows=False)

    def take_back(self, repository: Repository, client: ClientIds) -> None:
        """Restore the yes that a recent refusal has ended, for a password or for a client without one."""
        identity = repository_id(repository)
        if _age_s(self._latest(_registry_id(repository), client)) < TAKE_BACK_S:
            self._resume(repository, client)
        grant = self._latest(identity, client)
        if grant is None or grant.allows:
            return
        closed_s = _age_s(self._latest(identity, closings(grant.client)))
        if form_of(grant.client) is Form.PASSWORD:
            # A password has a no only after a yes. That yes proves nothing if the repository has ever been public.
            is_recent = _age_s(grant) < TAKE_BACK_S and closed_s == inf
        else:
            is_recent = self.closed_s(repository, client) < TAKE_BACK_S
        if is_recent:
            self._publish(identity, client[0], allows=True)

    async def run(self) -> None:
        """Save the grants, and advertise those with too few owners, until cancelled."""
        review_at = 0.0
        try:
            while True:
                self._read_cluster()
                if (now := asyncio.get_running_loop().time()) >= review_at:
                    review_at = now + REVIEW_S
                    await self._sharing.review()
                    for key in self._hashes.wrapped:
                        self._node.add(key)
                await self._sharing.adopt()
                await self._file.save_if_due()
                await asyncio.sleep(to_tick(SAVE_S))
        except asyncio.CancelledError:
            self._read_cluster()
            await self._file.save()
            raise

    def _latest(self, identity: bytes, client: ClientIds) -> Grant | None:
        self._read_cluster()
        grants = filter(None, (self._table.get(identity, each) for each in client))
        return max(grants, key=lambda each: each.order, default=None)

    def _of_form(self, repository: Repository, form: Form, node: ClientIds | None) -> Iterator[Grant]:
        self._read_cluster()
        added = set(map(added_by, node or ()))
        grants = self._table.of_form(repository_id(repository), form)
        return (each for each in grants if node is None or added_by(each.client) in added)

    def _is_in_force(self, grant: Grant) -> bool:
        closed = (self._table.get(grant.identity, each) for each in closings(grant.client))
        return grant.allows and all(each.at_ms < grant.at_ms for each in closed if each)

    def _resume(self, repository: Repository, client: ClientIds) -> None:
        if self.is_suspended(repository, client):
            for each in client:
                if self._table.get(_registry_id(repository), each):
                    self._publish(_registry_id(repository), each, allows=True)

    def _publish(self, identity: bytes, client: bytes, *, allows: bool) -> None:
        # Clocks differ, so the answer is dated after all that this agent knows of.
        at_ms = min(max(int(time.time() * 1000), self._table.latest_ms(identity) + 1), 256**DATE_BYTES - 1)
        if self._learn(grant := Grant(identity, client, at_ms, allows)):
            self._sharing.publish(grant)

    def _read_cluster(self) -> None:
        if self._seen_changes == self._node.group_changes:
            return
        groups = self._node.groups_grown_since(self._seen_changes)
        self._seen_changes = self._node.group_changes
        for group in groups:
            if group == WRAPPED_GROUP:
                before = self._hashes.wrapped
                self._hashes.learn(self._node.keys_in_group(group))
                if self._hashes.wrapped != before:
                    self._file.changed()
            elif len(group) == 2 and group.startswith(GRANT):
                keys = self._node.keys_in_group(group)
                for grant in filter(None, map(Grant.parse, sorted(set(keys).difference(self._seen.get(group, ()))))):
                    self._learn(grant)
                self._seen[group] = keys

    def _learn(self, grant: Grant) -> bool:
        """Keep a grant if it is the latest for its repository and client, and return whether it is new."""
        displaced = self._table.merge(grant)
        if displaced is None:
            return False
        for each in displaced:
            self._sharing.forget(each.key)
        self._sharing.offer(grant)
        had_yes = grant.identity.startswith(WHOLE_REGISTRY) or any(each.allows for each in displaced)
        self._file.changed(ends_yes=had_yes and not grant.allows)
        if not grant.allows:
            self._refused_at[grant.identity, grant.client] = asyncio.get_running_loop().time()
        return True

    def _keys(self) -> Iterator[bytes]:
        return chain(self._hashes.wrapped, (each.key for each in self._table.grants()))


def _registry_id(repository: Repository) -> bytes:
    return WHOLE_REGISTRY + repository_id(Repository(repository.registry, ""))[len(WHOLE_REGISTRY) :]


def _age_s(grant: Grant | None) -> float:
    return inf if grant is None else abs(time.time() - grant.at_ms / 1000)
