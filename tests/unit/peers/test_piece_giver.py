"""What a node has to give in pieces."""

from mirror.oci import Digest
from mirror.peers.piece_giver import Supply
from mirror.swarm.pieces import Pieces, Wanted

DIGEST, SIZE = Digest.of(b"it"), 10**9


def test_what_was_given_in_flight_still_counts_when_the_store_has_the_object():
    coming, held = Pieces(SIZE), set()
    supply = Supply(lambda *_: None if held else coming, lambda *_: False, held.__contains__)
    coming.add(0)
    for piece in range(3):
        pieces = supply.of("registry.test", DIGEST, SIZE)
        assert pieces.choose(Wanted(0, 0b111), 0) == (0, piece)
        pieces.gave(piece, 0)
        held.add(DIGEST)
