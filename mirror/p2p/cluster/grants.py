"""Remembers whom a registry last let pull from a repository, for all nodes and across restarts.

A *grant* is the registry's latest yes or no, for one repository and one *client*: `ANYBODY`, the `NODES`, or the hash
of a password (`mirror.p2p.cluster.password_hashes`). Only a later answer replaces it. Time does not, because a stable
cluster may not pull for months. Two further clients, `HAS_LOGIN` and `_TURNED_PRIVATE`, only carry dates.

A grant's key is `Z<repository's id><client><at_ms><y or n>`. Every agent keeps and saves all grants that it has seen
(`mirror.p2p.cluster.grants_file`). A few advertise each one, so that new nodes learn it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache
from mirror.core.threads import in_thread
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.grants_file import read_keys, write_keys
from mirror.p2p.cluster.keys import GRANT, REPOSITORY_ID_BYTES, WRAPPED_GROUP, repository_id
from mirror.p2p.cluster.password_hashes import HASH_BYTES

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Hashable, Sequence
    from pathlib import Path

    from cachetools import TTLCache

    from gossip import Node
    from mirror.core.oci import Repository
    from mirror.p2p.cluster.password_hashes import PasswordHashes

ANYBODY: Final = bytes(HASH_BYTES)
"""The client without a password. A repository with a yes for it is *public*."""
NODES: Final = (1).to_bytes(HASH_BYTES)
"""The nodes' own identity. The kubelet pulls with it for every pod, and its passwords never come again."""
_TURNED_PRIVATE: Final = (2).to_bytes(HASH_BYTES)
"""Dates the end of a repository's time as a public one. An earlier yes proves nothing, because any client got it."""
HAS_LOGIN: Final = (3).to_bytes(HASH_BYTES)
"""Admits nobody. It dates the last time that an agent had a login for a repository, which may be why it is public."""

CLIENTS_MAX: Final = 64
"""The maximum number of passwords for one repository. Short-lived ones are dropped first, and then old ones."""
REPOSITORIES_MAX: Final = 8192
"""The maximum number of repositories. Those that no node holds are dropped first, and then the least recent ones."""
GRANT_KEYS_MAX: Final = 4096
"""The maximum number of keys that one node advertises."""
RENEWAL_S: Final = 3600.0
"""The age at which an unchanged answer is published again."""
TAKE_BACK_S: Final = 86400.0
"""How long a refusal can be taken back. An operator sets `refused = "keep"` only after pulls have failed."""
OWNERS: Final = 3
"""The number of members that should advertise each grant."""
SAVE_S: Final = 2.0
"""How often new grants are saved and offered to other members."""
REVIEW_S: Final = 60.0
"""How often an agent looks for grants whose owners have left."""
STEP_KEYS: Final = 512
"""The number of keys that are reviewed before other tasks may run."""

_CLIENT_AT: Final = len(GRANT) + REPOSITORY_ID_BYTES
_DATE_AT: Final = _CLIENT_AT + HASH_BYTES
_DATE_BYTES: Final = 6
_KEY_BYTES: Final = _DATE_AT + _DATE_BYTES + 1
_YES: Final = b"y"
_NO: Final = b"n"
_SHORT_LIVED: Final = b"\xff" * 4  # replaces the start of the hash, so that all members drop the same grants
_SPECIAL: Final = frozenset({ANYBODY, NODES, _TURNED_PRIVATE, HAS_LOGIN})

log = logging.getLogger("mirror.cluster")


class Grants:
    """The cluster's grants. Keep `run` running. The constructor blocks while it reads `file`.

    Without a `file`, grants last only while some agent runs. `is_held` returns whether any node has objects of the
    repository with an id.

    `client` is a tuple wherever it is an argument: a password has a hash for each secret, the current one first.
    """

    def __init__(
        self,
        node: Node,
        file: Path | None,
        hashes: PasswordHashes,
        is_held: Callable[[bytes], bool],
        rng: random.Random,
    ) -> None:
        self.hashes = hashes
        self._node = node
        self._file = file
        self._is_held = is_held
        self._rng = rng
        self._keys: dict[bytes, dict[bytes, bytes]] = {}  # by repository and client
        self._advertised: dict[bytes, None] = {}  # the oldest first
        self._rare: dict[bytes, int] = {}  # the keys to review, each with the reviews that found too few owners
        self._refused_at: TTLCache[Hashable, float] = expiring_cache(RENEWAL_S)  # when this agent learned of a refusal
        self._seen_changes = 0
        saved = read_keys(file) if file else []
        hashes.learn(key for key in saved if key.startswith(WRAPPED_GROUP))
        for key in saved:
            self._merge(key)
        self._is_saved = set(hashes.wrapped) <= set(saved)

    def last(self, repository: Repository, client: Sequence[bytes]) -> bool | None:
        """Whether the registry last let this client pull. None if it has not answered."""
        grants = self._of(repository)
        key = max((grants[each] for each in client if each in grants), key=_order, default=None)
        return None if key is None else _allows(grants, key)

    def age_s(self, repository: Repository, client: Sequence[bytes]) -> float:
        """The age of the last answer, which is infinite if there is none."""
        key = self._of(repository).get(client[0])
        return inf if key is None else abs(time.time() - _at_ms(key) / 1000)

    def has_password(self, repository: Repository) -> bool:
        """Whether the registry last let any password pull."""
        grants = self._of(repository)
        return any(_allows(grants, key) for client, key in grants.items() if client not in _SPECIAL)

    def hashes_of(self, password: str, *, is_short_lived: bool = False) -> tuple[bytes, ...]:
        """Return the client that has this password."""
        self._read_cluster()
        mark = _SHORT_LIVED if is_short_lived else b""
        return tuple(mark + each[len(mark) :] for each in self.hashes.of(password))

    def allow(
        self, repository: Repository, client: Sequence[bytes], since: float, renewal_s: float = RENEWAL_S
    ) -> None:
        """Publish a yes, unless a refusal has followed it.

        `since` is when the client logged in, on the event loop's clock. A token outlasts its password, and a slow
        answer can arrive after a later one.
        """
        identity = repository_id(repository)
        last = self.last(repository, client)
        if any(self._refused_at.get((identity, each), -inf) > since for each in client):
            return
        if not last or self.age_s(repository, client) >= renewal_s:
            self._publish(repository, client[0], _YES)

    def refuse(self, repository: Repository, client: Sequence[bytes]) -> None:
        """Publish a no. A password gets one only if it had a yes, so that guesses take no space."""
        last = self.last(repository, client)
        if client[0] in _SPECIAL:
            if last and client[0] == ANYBODY:
                self._publish(repository, _TURNED_PRIVATE, _NO)
            self._publish(repository, client[0], _NO)
            return
        for each in client:  # agents with another current secret must see it too
            if self._of(repository).get(each, _NO).endswith(_YES):
                self._publish(repository, each, _NO)
        self._refused_at[repository_id(repository), client[0]] = asyncio.get_running_loop().time()

    def take_back(self, repository: Repository, client: Sequence[bytes]) -> None:
        """Restore the yes that a recent refusal has ended, for this client or for `ANYBODY`."""
        if self.age_s(repository, [_TURNED_PRIVATE]) < TAKE_BACK_S and not self.last(repository, [ANYBODY]):
            self._publish(repository, ANYBODY, _YES)
        # A password has a no only after a yes. That yes proves nothing if the repository has ever been public.
        is_refused = self.last(repository, client) is False and _TURNED_PRIVATE not in self._of(repository)
        if is_refused and client[0] not in _SPECIAL and self.age_s(repository, client) < TAKE_BACK_S:
            self._publish(repository, client[0], _YES)

    async def run(self) -> None:
        """Save the grants, and advertise those with too few owners, until cancelled."""
        review_at = 0.0
        try:
            while True:
                self._read_cluster()
                if (now := asyncio.get_running_loop().time()) >= review_at:
                    review_at = now + REVIEW_S
                    self._rare = dict.fromkeys(self._all(), 0) | self._rare
                    for key in self.hashes.wrapped:
                        self._node.add(key)
                await self._adopt_rare()
                if self._file and not self._is_saved:
                    await in_thread(self._save, self._file, self._unsaved())
                await asyncio.sleep(to_tick(SAVE_S))
        except asyncio.CancelledError:
            self._read_cluster()
            if self._file and not self._is_saved:
                await in_thread(self._save, self._file, self._unsaved())
            raise

    def _of(self, repository: Repository) -> dict[bytes, bytes]:
        self._read_cluster()
        return self._keys.get(repository_id(repository), {})

    def _all(self) -> list[bytes]:
        return [key for grants in self._keys.values() for key in grants.values()]

    def _publish(self, repository: Repository, client: bytes, answer: bytes) -> None:
        # Clocks differ, so the answer is dated after all that this agent knows of.
        known_ms = max(map(_at_ms, self._of(repository).values()), default=0)
        at_ms = min(max(int(time.time() * 1000), known_ms + 1), 256**_DATE_BYTES - 1)
        key = GRANT + repository_id(repository) + client + at_ms.to_bytes(_DATE_BYTES) + answer
        if self._learn(key):
            if len(self._advertised) >= GRANT_KEYS_MAX:
                self._withdraw(next(iter(self._advertised)))
            self._advertise(key)

    def _read_cluster(self) -> None:
        if self._seen_changes == self._node.group_changes:
            return
        groups = self._node.groups_grown_since(self._seen_changes)
        self._seen_changes = self._node.group_changes
        for group in groups:
            if group == WRAPPED_GROUP:
                before = self.hashes.wrapped
                self.hashes.learn(self._node.keys_in_group(group))
                self._is_saved = self._is_saved and self.hashes.wrapped == before
            elif len(group) == 2 and group.startswith(GRANT):
                for key in self._node.keys_in_group(group):
                    self._learn(key)

    def _learn(self, key: bytes) -> bool:
        if not self._merge(key):
            return False
        self._is_saved = False
        self._rare[key] = 0
        if key.endswith(_NO):
            refused = key[len(GRANT) : _CLIENT_AT], key[_CLIENT_AT:_DATE_AT]
            self._refused_at[refused] = asyncio.get_running_loop().time()
        return True

    def _merge(self, key: bytes) -> bool:
        """Keep a key if it is the latest for its repository and client, and return whether it is new."""
        if len(key) != _KEY_BYTES or not key.startswith(GRANT) or key[-1:] not in {_YES, _NO}:
            return False
        identity = key[len(GRANT) : _CLIENT_AT]
        client = key[_CLIENT_AT:_DATE_AT]
        if identity not in self._keys and len(self._keys) >= REPOSITORIES_MAX:
            self._drop_repositories()
        grants = self._keys.setdefault(identity, {})
        if previous := grants.get(client):
            if _order(key) <= _order(previous):
                return False
            self._withdraw(previous)
        grants[client] = key
        if len(grants) > CLIENTS_MAX and len(passwords := grants.keys() - _SPECIAL) > CLIENTS_MAX:
            dropped = min(passwords, key=lambda each: (not each.startswith(_SHORT_LIVED), _order(grants[each]), each))
            self._withdraw(grants.pop(dropped))
        return client in grants

    def _drop_repositories(self) -> None:
        """Drop an eighth of the repositories, so that the next new ones need no search."""

        def worth(identity: bytes) -> tuple[bool, int]:
            return self._is_held(identity), max(map(_at_ms, self._keys[identity].values()))

        for identity in sorted(self._keys, key=worth)[: REPOSITORIES_MAX // 8]:
            for key in self._keys.pop(identity).values():
                self._withdraw(key)

    async def _adopt_rare(self) -> None:
        """Advertise the keys that have too few owners.

        All members see such a key at once, so each takes it with a chance that gives about `OWNERS` new owners. The
        chance doubles while the key stays rare, because the other members may not know it.
        """
        members = len(self._node.members()) if self._rare else 0
        for number, (key, reviews) in enumerate(list(self._rare.items()), 1):
            is_wanted = key in self._rare and key not in self._advertised and len(self._advertised) < GRANT_KEYS_MAX
            if not is_wanted or len(self._node.holders(key, OWNERS)) >= OWNERS:
                self._rare.pop(key, None)
            elif self._rng.random() * members < OWNERS * 2**reviews:
                self._advertise(key)
            else:
                self._rare[key] = reviews + 1
            if number % STEP_KEYS == 0:
                await asyncio.sleep(0)

    def _advertise(self, key: bytes) -> None:
        self._rare.pop(key, None)
        if self._node.add(key):
            self._advertised[key] = None

    def _withdraw(self, key: bytes) -> None:
        self._rare.pop(key, None)
        if key in self._advertised:
            del self._advertised[key]
            self._node.remove(key)

    def _unsaved(self) -> list[bytes]:
        self._is_saved = True
        return [*self.hashes.wrapped, *self._all()]

    def _save(self, file: Path, keys: list[bytes]) -> None:
        try:
            write_keys(file, keys)
        except OSError as error:
            log.warning("%s: %s; after a restart, this agent relies on the grants of others", file, error.strerror)
            # The old file may have a yes that a refusal has replaced.
            with suppress(OSError):
                file.unlink()


def _at_ms(key: bytes) -> int:
    return int.from_bytes(key[_DATE_AT:-1])


def _order(key: bytes) -> tuple[int, bool]:
    """The later answer applies, and of two at the same time the refusal."""
    return _at_ms(key), key.endswith(_NO)


def _allows(grants: dict[bytes, bytes], key: bytes) -> bool:
    turned_private = grants.get(_TURNED_PRIVATE)
    return key.endswith(_YES) and (turned_private is None or _at_ms(key) > _at_ms(turned_private))
