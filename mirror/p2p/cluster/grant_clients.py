"""Names the *client* of a grant in 16 bytes: a password or none, and the credentials that a node has *added* to it.

A client is `<ff ff ff ff><form><user, 2 bytes><added, 2 bytes><hash, 7 bytes>`. The user and the added credentials are
parts of keyed hashes, and zero if there are none. So each member can group the passwords of one user, and can tell
which grants were for other credentials than its own. 0.16.0 drops clients with this start before all others.

A hash depends on the cluster's secret, so the functions here return one client for each secret, the current one first.

Stored grants also have the forms of 0.16.0: four small numbers, a password's whole hash, and that hash with the same
start as above.
"""

import hashlib
from enum import Enum
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.password_hashes import HASH_BYTES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest
    from mirror.p2p.cluster.password_hashes import PasswordHashes

type ClientIds = Sequence[bytes]
"""All the bytes that stand for one client. New grants use the first."""

ANYBODY: Final = bytes(HASH_BYTES)
"""No password, and nothing added. A repository with a yes for it is *public*."""
ANY_IDENTITY: Final = (1).to_bytes(HASH_BYTES)
"""A cloud identity as 0.16.0 has stored it, without its user and pool."""

_TURNED_PRIVATE: Final = (2).to_bytes(HASH_BYTES)
_START: Final = b"\xff" * 4
_NONE: Final = bytes(2)
_FORM: Final = slice(len(_START) + 1)
_GROUP: Final = slice(_FORM.stop + len(_NONE))
_ADDED: Final = slice(_GROUP.stop, _GROUP.stop + len(_NONE))


class Form(Enum):
    """What kind of client it is."""

    PASSWORD = _START + b"p"
    NODE = _START + b"n"
    """No password, on the nodes that add certain credentials."""
    IDENTITY = _START + b"c"
    """A cloud identity. The kubelet pulls with it for every pod, and its passwords never come again."""
    IMAGE = _START + b"i"
    """As `ANYBODY` or `NODE`, but for only one image."""
    CLOSED = _START + b"t"
    """Admits no client. It dates the end of a yes without a password, in whose time every password got a yes too."""


_FORMS: Final = {each.value: each for each in Form}
_NUMBERED: Final = {ANYBODY: Form.NODE, ANY_IDENTITY: Form.IDENTITY}


def with_password(hashes: PasswordHashes, login: str, user: str, added: str) -> ClientIds:
    """Return the client with a `login`. A grant from a node that has added nothing applies to it too."""
    whole = hashes.of(login)
    users = hashes.of(f"user {user}")
    ids = [_join(Form.PASSWORD, *each, _NONE) for each in zip(whole, users, strict=True)]
    if added:
        parts = zip(hashes.of(f"{login} {added}"), users, hashes.of(f"added {added}"), strict=True)
        ids[:0] = [_join(Form.PASSWORD, *each) for each in parts]
    return (*ids, *whole, *(_START + each[len(_START) :] for each in whole))


def without_password(hashes: PasswordHashes, added: str) -> ClientIds:
    """Return the client without a password."""
    if not added:
        return (ANYBODY,)
    return tuple(_join(Form.NODE, each[len(_NONE) :], _NONE, each) for each in hashes.of(f"added {added}"))


def with_identity(hashes: PasswordHashes, identity: str) -> ClientIds:
    """Return the client with a cloud identity."""
    return tuple(_join(Form.IDENTITY, each, _NONE, _NONE) for each in hashes.of(f"identity {identity}"))


def for_image(client: ClientIds, digest: Digest) -> ClientIds:
    """Limit a client without a password to one image."""
    hashed = ((hashlib.sha256(each + str(digest).encode()).digest(), added_by(each)) for each in client)
    return tuple(_join(Form.IMAGE, each, _NONE, added) for each, added in hashed)


def closings(client: bytes) -> ClientIds:
    """Return the clients of the form `CLOSED` that end a yes for `client`, its own first."""
    added = added_by(client)
    if added == _NONE:
        return (_TURNED_PRIVATE,)
    return _join(Form.CLOSED, ANYBODY, _NONE, added), _TURNED_PRIVATE


def added_by(client: bytes) -> bytes:
    """Return the bytes that are equal for clients with the same added credentials."""
    return client[_ADDED] if client[_FORM] in _FORMS else _NONE


def form_of(client: bytes) -> Form:
    """Return the form of a client, or of its group."""
    if is_numbered(client):
        return _NUMBERED.get(client, Form.CLOSED)
    return _FORMS.get(client[_FORM], Form.PASSWORD)


def group_of(client: bytes) -> bytes:
    """Return the bytes that are equal for the passwords of one user, and for the other clients of one form."""
    if client[_FORM] in _FORMS:
        return client[_GROUP]
    if is_numbered(client):
        return client
    return _START if client.startswith(_START) else b""


def is_numbered(client: bytes) -> bool:
    """Whether a client is one of the few that are no hash."""
    return len(client) == HASH_BYTES and int.from_bytes(client) < 4


def _join(form: Form, hashed: bytes, user: bytes, added: bytes) -> bytes:
    return (form.value + user[: len(_NONE)] + added[: len(_NONE)] + hashed)[:HASH_BYTES]
