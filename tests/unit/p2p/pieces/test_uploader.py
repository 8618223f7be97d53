"""Which pieces a node can serve."""

import random

import pytest
from starlette.responses import Response

from mirror.core.content.piece_state import Pieces, Wanted
from mirror.core.oci import Digest, Repository
from mirror.p2p.pieces.download_policy import Contacts, PieceRate
from mirror.p2p.pieces.messages import WantedObject, write_question
from mirror.p2p.pieces.uploader import PieceUploader
from tests.support.transfers import availability_of

DIGEST, SIZE = Digest.of(b"it"), 10**9


def test_the_counts_of_sent_pieces_survive_when_the_blob_is_stored():
    coming, held = Pieces(SIZE), set()
    supply = availability_of(lambda *_: None if held else coming, held.__contains__)
    coming.add(0)
    for piece in range(3):
        pieces = supply.of("registry.test", DIGEST, SIZE)
        assert pieces.choose(Wanted(0, 0b111), 0) == (0, piece)
        pieces.gave(piece, 0)
        held.add(DIGEST)


@pytest.mark.parametrize(("status", "told", "next_piece"), [(206, 206, 1), (404, 410, 0), (503, 410, 0)])
async def test_a_piece_that_the_rules_or_the_store_refuse_is_refused_for_good(status, told, next_piece):
    supply, wanted, sent = availability_of(), Wanted(0, 0b11), []
    contacts = Contacts("me", random.Random(1))
    giver = PieceUploader(
        None,
        blobs=Response(b"", status),
        supply=supply,
        pace=PieceRate(),
        contacts=contacts,
        near=bool,
        chains=lambda: False,
    )
    layer = WantedObject(Repository("registry.test", "lib/app"), DIGEST, SIZE, wanted)
    path, _, query = write_question([layer], offers=False).partition("?")

    async def send(message):
        sent.append(message)

    await giver(
        {"type": "http", "method": "GET", "path": path, "query_string": query.encode(), "headers": []}, None, send
    )
    assert sent[0]["status"] == told
    assert supply.of("registry.test", DIGEST, SIZE).choose(wanted, 0) == (0, next_piece)
