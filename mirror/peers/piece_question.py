"""How a member asks another one for a piece, and what the answer says beside the bytes.

    GET /-/pieces?w=registry.test/lib/app@sha256:...,1073741824,12,ffe3,12-524288

names up to `OBJECTS_MAX` objects, the one that is needed most in front: the object's size, the first piece that is
lacked, the bits of those that are wanted (`mirror.swarm.pieces.Wanted`), and how many bytes are there of begun ones.
A `!` after these makes the first piece urgent. With `offers=1` the member would give pieces itself now.
It is a GET with all in its path, as the MAC covers that. The answer is that to a GET of a part of one of the blobs; its
`Skvaller-Piece` is the number of the object in the question. Or it is empty:

- 404: nothing for you yet;
- 503: full;
- 410: I take part in none of these, or cannot give it; ask for the blob as ever.

Each answer names others that take part, in `Skvaller-Alternatives`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, quote

from mirror.oci import Digest, InvalidReferenceError, Repository
from mirror.swarm.pieces import WINDOW_PIECES, Wanted, piece_bytes

if TYPE_CHECKING:
    from collections.abc import Iterable

PATH: Final = "/-/pieces"
OFFERS: Final = "&offers=1"
PIECE_HEADER: Final = "Skvaller-Piece"
OBJECTS_MAX: Final = 3
"""As many as a runtime pulls at a time."""
BEGUN_MAX: Final = 16
OBJECT_BYTES_MAX: Final = 2**43

_WANTED = re.compile(
    r"([^@,]{1,512})@([a-z0-9]+:[0-9a-f]+),(\d{1,13}),(\d{1,7}),([0-9a-f]{1,64})((?:,\d{1,7}-\d{1,8}){0,16})(!?)",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class WantedObject:
    """An object, how large it is, and what is wanted of it."""

    repository: Repository
    digest: Digest
    size: int
    wanted: Wanted


def write_question(objects: Iterable[WantedObject], *, offers: bool) -> str:
    """The path of the request; whether the one who asks would give pieces now."""
    wanted = "&".join("w=" + quote(_write(each), safe="/@:,-!") for each in objects)
    return f"{PATH}?{wanted}{OFFERS if offers else ''}"


def offers_pieces(query: bytes) -> bool:
    """Whether the one who asks would give pieces now."""
    return query.endswith(OFFERS.encode())


def read_question(query: bytes) -> list[WantedObject]:
    """What one asks for. Raises ValueError."""
    texts = [value for name, value in parse_qsl(query.decode("latin-1")) if name == "w"]
    if not 0 < len(texts) <= OBJECTS_MAX:
        raise ValueError("not as many objects as may be asked for")
    return [_read(text) for text in texts]


def _write(each: WantedObject) -> str:
    begun = "".join(f",{piece}-{have}" for piece, have in list(each.wanted.begun.items())[:BEGUN_MAX])
    urgent = "!" if each.wanted.urgent else ""
    return f"{each.repository}@{each.digest},{each.size},{each.wanted.first},{each.wanted.bits:x}{begun}{urgent}"


def _read(text: str) -> WantedObject:
    match = _WANTED.fullmatch(text)
    if match is None:
        raise ValueError("it cannot be read")
    size, first, bits = int(match[3]), int(match[4]), int(match[5], 16)
    each = piece_bytes(size)
    if not 0 < size <= OBJECT_BYTES_MAX or bits >> WINDOW_PIECES or first + bits.bit_length() > -(-size // each):
        raise ValueError("it wants more than there is")
    begun = {}
    for pair in filter(None, match[6].split(",")):
        piece, _, have = pair.partition("-")
        if not int(have) < min(each, size - int(piece) * each):
            raise ValueError("it has more of a piece than there is")
        begun[int(piece)] = int(have)
    registry, _, name = match[1].partition("/")
    wanted = Wanted(first, bits, begun, bool(match[7]))
    try:
        return WantedObject(Repository.parse(registry, name), Digest.parse(match[2]), size, wanted)
    except InvalidReferenceError as error:
        raise ValueError(str(error)) from error
