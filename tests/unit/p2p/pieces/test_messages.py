"""Requests for pieces survive a round trip, and invalid ones are refused."""

import random

import pytest

from mirror.core.content.piece_state import WINDOW_PIECES, Wanted, piece_bytes
from mirror.core.oci import Digest, Repository
from mirror.p2p.pieces.messages import (
    BEGUN_MAX,
    OBJECTS_MAX,
    PATH,
    WantedObject,
    offers_pieces,
    read_question,
    write_question,
)

DIGEST = Digest.of(b"an object")
GIGABYTE = 10**9


def objects(rng: random.Random) -> list[WantedObject]:
    found = []
    for number in range(rng.randint(1, OBJECTS_MAX)):
        size = rng.randint(1, 10 * GIGABYTE)
        count = -(-size // piece_bytes(size))
        first = rng.randrange(count)
        bits = rng.getrandbits(min(WINDOW_PIECES, count - first))
        begun = {piece: rng.randrange(1, 1000) for piece in range(first, min(first + 3, count - 1))}
        name = Repository.parse(rng.choice(["registry.test", "[::1]:5000", "docker.io"]), "lib/app-1.x")
        found.append(
            WantedObject(name, Digest.of(b"%d" % number), size, Wanted(first, bits, begun, rng.random() < 0.5))
        )
    return found


@pytest.mark.parametrize("offers", [True, False])
@pytest.mark.parametrize("seed", range(50))
def test_a_request_is_parsed_as_it_was_written(seed, offers):
    wanted = objects(random.Random(seed))
    path, _, query = write_question(wanted, offers=offers).partition("?")
    assert path == PATH
    assert read_question(query.encode()) == wanted
    assert offers_pieces(query.encode()) is offers


@pytest.mark.parametrize(
    "text",
    [
        "",
        "w=",
        "x=1",
        f"w=registry.test/lib/app@{DIGEST}",
        f"w=registry.test/lib/app@{DIGEST},0,0,1",
        f"w=registry.test/lib/app@{DIGEST},100,1,1",
        f"w=registry.test/lib/app@{DIGEST},100,0,3",
        f"w=registry.test/lib/app@{DIGEST},{GIGABYTE},0,{1 << WINDOW_PIECES:x}",
        f"w=registry.test/lib/app@{DIGEST},{GIGABYTE},0,1,0-{piece_bytes(GIGABYTE)}",
        f"w=registry.test/lib/app@{DIGEST},{GIGABYTE},0,1,9999-1",
        f"w=registry.test/lib/app@{DIGEST},{10**16},0,1",
        f"w=registry.test/../app@{DIGEST},{GIGABYTE},0,1",
        f"w=registry.test/lib/app@sha256:12,{GIGABYTE},0,1",
        f"w=registry.test/lib/app@{DIGEST},{GIGABYTE},0,-1",
        "&".join([f"w=registry.test/lib/app@{DIGEST},{GIGABYTE},0,1"] * (OBJECTS_MAX + 1)),
        f"w=registry.test/lib/app@{DIGEST},{GIGABYTE},0,1" + ",0-1" * (BEGUN_MAX + 1),
    ],
)
def test_an_invalid_request_is_refused(text):
    with pytest.raises(ValueError, match=r"malformed|names no blob|beyond|a "):
        read_question(text.encode())


@pytest.mark.parametrize("seed", range(50))
def test_any_bytes_are_read_or_refused(seed):
    rng = random.Random(seed)
    good = write_question(objects(rng), offers=rng.random() < 0.5).partition("?")[2].encode()
    for _ in range(200):
        data = bytearray(good)
        for _ in range(rng.randint(1, 5)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            read = read_question(bytes(data))
        except ValueError:
            continue
        for each in read:
            assert each.wanted.first >= 0
            assert each.wanted.first + each.wanted.bits.bit_length() <= -(-each.size // piece_bytes(each.size))
