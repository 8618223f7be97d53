"""The HTTP request with which a node asks a peer for a piece, and the peer's response.

    GET /-/pieces?w=registry.test/lib/app@sha256:...,1073741824,12,ffe3,12-524288

The downloader lists the pieces that it lacks, and the uploader picks one of them. A request has one `w` parameter for
each of up to `OBJECTS_MAX` blobs, the most needed first. After the repository and the digest come these fields (see
`mirror.core.content.piece_state.Wanted`):

- the blob's size;
- the number of the first missing piece;
- a hexadecimal bit mask of the wanted pieces, whose lowest bit stands for that first piece;
- for up to `BEGUN_MAX` pieces whose download broke off, the piece's number and the offset at which to resume
  (`12-524288`);
- an optional `!` at the end, which marks the first missing piece as urgent.

A final `offers=1` says that the downloader has a free upload slot, so the uploader may ask it for pieces in return.
Everything is in the URL, because the signature of a peer's request covers the URL (`mirror.p2p.peers.mac`).

The response is a 206 with a range of one blob. `Skvaller-Piece` has that blob's position in the request, from 0. Other
responses carry no piece:

- 404: the uploader has none of these pieces yet;
- 503: the uploader has no free upload slot;
- 410, or any other status: the uploader cannot serve pieces of these blobs, so the downloader should ask for a stream.

With or without a piece, the uploader names other nodes that take part in the exchange, in `Skvaller-Alternatives`.
"""

import re
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, quote

from mirror.core.content.piece_state import WINDOW_PIECES, Wanted, piece_bytes
from mirror.core.oci import Digest, InvalidReferenceError, Repository

if TYPE_CHECKING:
    from collections.abc import Iterable

PATH: Final = "/-/pieces"
OFFERS: Final = "&offers=1"
PIECE_HEADER: Final = "Skvaller-Piece"
OBJECTS_MAX: Final = 3
"""The maximum number of blobs in one request. It equals the number of layers that a runtime downloads at a time."""
BEGUN_MAX: Final = 16
"""The maximum number of resume offsets for one blob in a request."""
OBJECT_BYTES_MAX: Final = 2**43
"""The largest blob size that a request may state."""

_WANTED = re.compile(
    r"([^@,]{1,512})@([a-z0-9]+:[0-9a-f]+),(\d{1,13}),(\d{1,7}),([0-9a-f]{1,64})((?:,\d{1,7}-\d{1,8}){0,16})(!?)",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class WantedObject:
    """A blob, its size, and the pieces that are wanted."""

    repository: Repository
    digest: Digest
    size: int
    wanted: Wanted


def write_question(objects: Iterable[WantedObject], *, offers: bool) -> str:
    """Return the path and query of a request for a piece. `offers` says that this node has a free upload slot."""
    wanted = "&".join("w=" + quote(_write(each), safe="/@:,-!") for each in objects)
    return f"{PATH}?{wanted}{OFFERS if offers else ''}"


def sent_offsets(wanted: Wanted) -> dict[int, int]:
    """Return the resume offsets that fit into a request, by piece. The uploader sends any other piece from its
    start.
    """
    return dict(islice(wanted.begun.items(), BEGUN_MAX))


def offers_pieces(query: bytes) -> bool:
    """Whether the downloader has a free upload slot."""
    return query.endswith(OFFERS.encode())


def read_question(query: bytes) -> list[WantedObject]:
    """Parse a request. Raises `ValueError`."""
    texts = [value for name, value in parse_qsl(query.decode("latin-1")) if name == "w"]
    if not 0 < len(texts) <= OBJECTS_MAX:
        raise ValueError("the request names no blob, or too many")
    return [_read(text) for text in texts]


def _write(each: WantedObject) -> str:
    begun = "".join(f",{piece}-{have}" for piece, have in sent_offsets(each.wanted).items())
    urgent = "!" if each.wanted.urgent else ""
    return f"{each.repository}@{each.digest},{each.size},{each.wanted.first},{each.wanted.bits:x}{begun}{urgent}"


def _read(text: str) -> WantedObject:
    match = _WANTED.fullmatch(text)
    if match is None:
        raise ValueError("the request is malformed")
    size = int(match[3])
    first = int(match[4])
    bits = int(match[5], 16)
    piece_size = piece_bytes(size)
    # The mask may span `WINDOW_PIECES` at most, and must end within the blob's pieces (a division that rounds up).
    if not 0 < size <= OBJECT_BYTES_MAX or bits >> WINDOW_PIECES or first + bits.bit_length() > -(-size // piece_size):
        raise ValueError("a wanted piece is beyond the blob or the window")
    begun = {}
    for pair in filter(None, match[6].split(",")):
        piece, _, have = pair.partition("-")
        if not int(have) < min(piece_size, size - int(piece) * piece_size):
            raise ValueError("an offset is beyond its piece")
        begun[int(piece)] = int(have)
    registry, _, name = match[1].partition("/")
    wanted = Wanted(first, bits, begun, bool(match[7]))
    try:
        return WantedObject(Repository.parse(registry, name), Digest.parse(match[2]), size, wanted)
    except InvalidReferenceError as error:
        raise ValueError(str(error)) from error
