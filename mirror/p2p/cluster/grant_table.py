"""Keeps the latest grant for each repository and client, in about 25 bytes each. This module has no I/O.

A repository's grants form *groups*: the passwords of one user (`mirror.p2p.cluster.grant_clients`) that have the same
answer. Clouds and CI systems issue their short-lived passwords under one user name. So when a repository is full, its
largest group loses its oldest grant, and such passwords displace only each other.
"""

from bisect import insort
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.p2p.cluster.grant_clients import Form, form_of, group_of, is_numbered
from mirror.p2p.cluster.keys import GRANT, REPOSITORY_ID_BYTES
from mirror.p2p.cluster.password_hashes import HASH_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

CLIENTS_MAX: Final = 80
"""The maximum number of grants for one repository."""
REGISTRY_CLIENTS_MAX: Final = 1024
"""The same for a whole registry, whose grants suspend passwords."""
REPOSITORIES_MAX: Final = 8192
"""The maximum number of repositories. Those that no node holds are dropped first, and then the least recent ones."""
WHOLE_REGISTRY: Final = bytes(4)
"""The start of an id that stands for a registry, and not for one of its repositories."""
DATE_BYTES: Final = 6

_CLIENT_AT: Final = len(GRANT) + REPOSITORY_ID_BYTES
_DATE_AT: Final = _CLIENT_AT + HASH_BYTES
_RECORD_BYTES: Final = DATE_BYTES + HASH_BYTES
_YES: Final = b"y"
_NO: Final = b"n"


class Grant(NamedTuple):
    """A registry's answer. `identity` is the id of its repository, and `at_ms` is in Unix time."""

    identity: bytes
    client: bytes
    at_ms: int
    allows: bool

    @classmethod
    def parse(cls, key: bytes) -> Grant | None:
        """Read a `key`, or return None if it is no grant."""
        if not key.startswith(GRANT) or key[_DATE_AT + DATE_BYTES :] not in {_YES, _NO}:
            return None
        at_ms = int.from_bytes(key[_DATE_AT:-1])
        return cls(key[len(GRANT) : _CLIENT_AT], key[_CLIENT_AT:_DATE_AT], at_ms, key.endswith(_YES))

    @property
    def key(self) -> bytes:
        """The form in gossip and in the file: `Z<repository's id><client><at_ms><y or n>`."""
        return GRANT + self.identity + self.client + self.at_ms.to_bytes(DATE_BYTES) + _answer(allows=self.allows)

    @property
    def order(self) -> tuple[int, bool]:
        """The later answer applies, and of two at the same time the refusal."""
        return self.at_ms, not self.allows


class GrantTable:
    """`is_held` returns whether any node has objects of the repository with an id.

    A grant's *rank* is the size of its group, plus the number of newer grants in it. So a lasting password ranks before
    all the short-lived ones.
    """

    def __init__(self, is_held: Callable[[bytes], bool]) -> None:
        self._is_held = is_held
        # By repository, and by answer and group. A value has the date and the client of each grant, the oldest first.
        self._groups: dict[bytes, dict[bytes, bytes]] = {}

    def get(self, identity: bytes, client: bytes) -> Grant | None:
        """Return the grant of a client."""
        if groups := self._groups.get(identity):
            group = group_of(client)
            for name in _YES + group, _NO + group:
                if (start := _find(groups.get(name, b""), client)) >= 0:
                    return _read(identity, name, groups[name][start : start + _RECORD_BYTES])
        return None

    def of_form(self, identity: bytes, form: Form) -> Iterator[Grant]:
        """Yield a repository's grants for the clients of one form."""
        for name, records in self._groups.get(identity, {}).items():
            if form_of(name[1:]) is form:
                yield from (_read(identity, name, each) for each in _split(records))

    def has_any_yes(self, client: bytes) -> bool:
        """Whether a client has a yes for any repository."""
        name = _YES + group_of(client)
        return any(client in groups.get(name, b"") for groups in self._groups.values())

    def latest_ms(self, identity: bytes) -> int:
        """Return the date of a repository's latest grant, or 0."""
        groups = self._groups.get(identity, {}).values()
        return max((int.from_bytes(each[-_RECORD_BYTES:-HASH_BYTES]) for each in groups), default=0)

    def merge(self, grant: Grant) -> list[Grant] | None:
        """Keep a grant if it is the latest of its client. Return the grants that it displaces, or None if it is old."""
        previous = self.get(grant.identity, grant.client)
        if previous and grant.order <= previous.order:
            return None
        displaced = []
        if previous:
            displaced.append(self._remove(previous))
        elif grant.identity not in self._groups and len(self._groups) >= REPOSITORIES_MAX:
            displaced += self._drop_repositories()
        groups = self._groups.setdefault(grant.identity, {})
        records = _split(groups.get(_name(grant), b""))
        insort(records, _record(grant))
        groups[_name(grant)] = b"".join(records)
        clients_max = REGISTRY_CLIENTS_MAX if grant.identity.startswith(WHOLE_REGISTRY) else CLIENTS_MAX
        # The passwords that 0.16.0 has stored may all be lasting ones, so they have space of their own.
        has_user = bool(group_of(grant.client))
        names = [each for each in groups if bool(each[1:]) == has_user and not is_numbered(each[1:])]
        if sum(len(groups[each]) for each in names) > clients_max * _RECORD_BYTES:
            name = min(names, key=lambda each: (-len(groups[each]), groups[each]))
            displaced.append(self._remove(_read(grant.identity, name, groups[name][:_RECORD_BYTES])))
        return None if grant in displaced else displaced

    def rank(self, grant: Grant) -> int:
        """Return the rank of a grant in the table."""
        records = self._groups[grant.identity][_name(grant)]
        return (2 * len(records) - _find(records, grant.client)) // _RECORD_BYTES - 1

    def sizes(self) -> Iterator[int]:
        """Yield the size of each group. A group of the size `n` has the ranks from `n` to `2 * n - 1`."""
        return (len(each) // _RECORD_BYTES for groups in self._groups.values() for each in groups.values())

    def grants(self, rank_max: int | None = None) -> Iterator[Grant]:
        """Return the grants as they are now, up to a rank. A thread may read them while the table changes."""
        groups = [(identity, *each) for identity, named in self._groups.items() for each in named.items()]

        def newest(records: bytes) -> bytes:
            count = len(records) // _RECORD_BYTES
            return records if rank_max is None else records[max(2 * count - 1 - rank_max, 0) * _RECORD_BYTES :]

        return (_read(identity, name, each) for identity, name, records in groups for each in _split(newest(records)))

    def _remove(self, grant: Grant) -> Grant:
        groups = self._groups[grant.identity]
        records = groups.pop(_name(grant))
        start = _find(records, grant.client)
        if rest := records[:start] + records[start + _RECORD_BYTES :]:
            groups[_name(grant)] = rest
        return grant

    def _drop_repositories(self) -> list[Grant]:
        """Drop an eighth of the repositories, so that the next new ones need no search."""

        def worth(identity: bytes) -> tuple[bool, int]:
            return identity.startswith(WHOLE_REGISTRY) or self._is_held(identity), self.latest_ms(identity)

        return [
            _read(identity, name, each)
            for identity in sorted(self._groups, key=worth)[: REPOSITORIES_MAX // 8]
            for name, records in self._groups.pop(identity).items()
            for each in _split(records)
        ]


def _answer(*, allows: bool) -> bytes:
    return _YES if allows else _NO


def _name(grant: Grant) -> bytes:
    return _answer(allows=grant.allows) + group_of(grant.client)


def _record(grant: Grant) -> bytes:
    return grant.at_ms.to_bytes(DATE_BYTES) + grant.client


def _read(identity: bytes, name: bytes, record: bytes) -> Grant:
    return Grant(identity, record[DATE_BYTES:], int.from_bytes(record[:DATE_BYTES]), name.startswith(_YES))


def _split(records: bytes) -> list[bytes]:
    return [records[start : start + _RECORD_BYTES] for start in range(0, len(records), _RECORD_BYTES)]


def _find(records: bytes, client: bytes) -> int:
    """Return where a client's record starts, or a negative number."""
    at = records.find(client)
    while at >= 0 and at % _RECORD_BYTES != DATE_BYTES:
        at = records.find(client, at + 1)
    return at - DATE_BYTES
