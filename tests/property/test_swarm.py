"""Seeded tests of the policies for exchanging pieces.

Whatever is requested, lost and sent, every node gets all pieces, and only from nodes that have more than it does.
"""

import random
from dataclasses import dataclass, field

import pytest

from mirror.core.content.piece_state import Arrival, Pieces, Wanted
from mirror.p2p.pieces.download_policy import (
    CONTACTS_MAX,
    DOWNLOADS_MAX,
    OFFER_S,
    OVERDUE,
    PAUSE_S_MAX,
    URGENT_S,
    URGENT_S_MAX,
    Contacts,
    Downloader,
    PieceRate,
)
from mirror.p2p.pieces.upload_policy import UPLOADS_MAX, Full, Nothing, Upload, Uploader

SEEDS = range(20)
PIECE_BYTES = 100
WINDOW = 8


@pytest.mark.parametrize("seed", SEEDS)
def test_the_chosen_piece_is_a_wanted_one_that_was_uploaded_least_often(seed):
    rng = random.Random(seed)
    pieces = Pieces(PIECE_BYTES * 40 - 1, PIECE_BYTES)
    given = dict.fromkeys(range(pieces.count), 0)
    for piece in rng.sample(range(pieces.count), 30):
        pieces.add(piece)
        pieces.check()
    for _ in range(300):
        wanted = Wanted(rng.randrange(pieces.count), rng.getrandbits(WINDOW))
        can = [
            piece
            for piece in range(pieces.count)
            if pieces.here >> piece & 1 and piece >= wanted.first and wanted.bits >> (piece - wanted.first) & 1
        ]
        choice = pieces.choose(wanted, 0)
        if not can:
            assert choice is None
            continue
        best = min(can, key=lambda piece: (given[piece], piece))
        assert choice == (given[best], best)
        pieces.gave(best, given[best])
        given[best] += 1
        pieces.check()


@pytest.mark.parametrize("seed", SEEDS)
def test_wanted_pieces_are_missing_not_in_flight_and_start_at_the_first_missing_one(seed):
    rng = random.Random(seed)
    pieces = Pieces(PIECE_BYTES * 30, PIECE_BYTES)
    while not pieces.whole:
        wanted = pieces.wanted(WINDOW)
        asked = {wanted.first + bit for bit in range(WINDOW) if wanted.bits >> bit & 1}
        assert wanted.bits < 1 << WINDOW
        assert asked.isdisjoint(pieces.coming)
        assert not any(pieces.here >> piece & 1 for piece in asked)
        assert wanted.first in asked or wanted.first in pieces.coming
        if asked and len(pieces.coming) < DOWNLOADS_MAX:
            piece = rng.choice(sorted(asked))
            had = wanted.begun.get(piece, 0)
            pieces.begin(piece, Arrival(PIECE_BYTES, 0.0, had, had))
        else:
            piece = rng.choice(sorted(pieces.coming))
            arrival = pieces.coming[piece]
            arrival.have = rng.choice([arrival.have, (arrival.have + PIECE_BYTES) // 2, PIECE_BYTES])
            assert pieces.end(piece) is (arrival.have == PIECE_BYTES)
        pieces.check()


@dataclass
class Node:
    """A node of a rollout that advances in discrete steps."""

    name: str
    pieces: Pieces
    downloader: Downloader
    uploader: Uploader[str]
    coming: dict[int, str] = field(default_factory=dict)


def make_herd(count: int, rng: random.Random) -> dict[str, Node]:
    herd = {}
    for number in range(count):
        name, pieces = f"node-{number}", Pieces(PIECE_BYTES * 25 + 1, PIECE_BYTES)
        contacts = Contacts(name, rng)
        contacts.hear(["node-0"])
        herd[name] = Node(name, pieces, Downloader(contacts), Uploader({"it": pieces}.get, PieceRate(), contacts))
    for piece in range(25 + 1):
        herd["node-0"].pieces.add(piece)
    return herd


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_every_node_gets_all_pieces_although_uploads_break_off(seed):
    rng = random.Random(seed)
    herd, now = make_herd(12, rng), 0.0
    while not all(node.pieces.whole for node in herd.values()):
        now += PAUSE_S_MAX
        assert now < 1000 * PAUSE_S_MAX, "the rollout makes no progress"
        for node in rng.sample(list(herd.values()), len(herd)):
            for piece, name in list(node.coming.items()):
                arrival, peer = node.pieces.coming[piece], herd[name]
                given = peer.pieces.coming.get(piece)
                has = arrival.size if peer.pieces.here >> piece & 1 else given.have if given else arrival.have
                assert has >= arrival.have, "the uploader has less than its downloader"
                arrival.have = min(has, arrival.have + rng.choice([0, 40, PIECE_BYTES]))
                if arrival.have == arrival.size or rng.random() < 0.1:
                    del node.coming[piece]
                    peer.uploader.end(Upload("it", piece, 0), arrived=arrival.have == arrival.size)
                    peer.pieces.check()
                    if node.pieces.end(piece):
                        node.downloader.got(name)
                    node.pieces.check()
            while len(node.coming) < DOWNLOADS_MAX and not node.pieces.whole:
                whom = node.downloader.whom(now)
                wanted = node.pieces.wanted(WINDOW)
                if isinstance(whom, float) or not wanted.bits:
                    break
                peer = herd[whom]
                answer = peer.uploader.answer([("it", wanted)], now)
                assert peer.uploader.uploads <= UPLOADS_MAX
                if not isinstance(answer, Upload):
                    assert isinstance(answer, Full | Nothing)
                    node.downloader.refused(now)
                    continue
                assert answer.offset == wanted.begun.get(answer.piece, 0)
                node.pieces.begin(
                    answer.piece, Arrival(node.pieces.size_of(answer.piece), now, answer.offset, answer.offset)
                )
                node.coming[answer.piece] = whom
                node.downloader.began()
                peer.uploader.contacts.hear([node.name])
                node.downloader.contacts.hear(peer.uploader.contacts.some(4, node.name))
    for node in herd.values():
        for piece in list(node.coming):
            herd[node.coming.pop(piece)].uploader.end(Upload("it", piece, 0), arrived=False)
    assert not any(node.uploader.uploads for node in herd.values())


def test_the_rarest_piece_across_several_objects_is_uploaded_first():
    objects = {name: Pieces(PIECE_BYTES * 2, PIECE_BYTES) for name in "ab"}
    for pieces in objects.values():
        pieces.add(0)
        pieces.add(1)
    uploader: Uploader[str] = Uploader(objects.get, PieceRate(), Contacts("me", random.Random(1)))
    wanted = [(name, Wanted(0, 0b11)) for name in "ab"]
    uploads = []
    for _ in range(5):
        answer = uploader.answer(wanted, 0.0)
        assert isinstance(answer, Upload)
        uploads.append(f"{answer.object}{answer.piece}")
        uploader.end(answer, arrived=True)
    assert uploads == ["a0", "a1", "b0", "b1", "a0"]


def test_a_piece_that_did_not_arrive_is_uploaded_before_those_that_others_have():
    pieces = Pieces(PIECE_BYTES * 3, PIECE_BYTES)
    for piece in range(3):
        pieces.add(piece)
    uploader: Uploader[str] = Uploader({"it": pieces}.get, PieceRate(), Contacts("me", random.Random(1)))
    uploads = []
    for arrived in (True, False, True, True):
        answer = uploader.answer([("it", Wanted(0, 0b111))], 0.0)
        assert isinstance(answer, Upload)
        uploads.append(answer.piece)
        uploader.end(answer, arrived=arrived)
        pieces.check()
    assert uploads == [0, 1, 1, 2]


def test_a_piece_that_arrives_slower_than_usual_is_not_relayed():
    pace, pieces = PieceRate(), Pieces(PIECE_BYTES * 2, PIECE_BYTES)
    pace.note(PIECE_BYTES, 1.0)
    arrival = Arrival(PIECE_BYTES, 0.0, 0, 10)
    pieces.begin(0, arrival)
    uploader: Uploader[str] = Uploader({"it": pieces}.get, pace, Contacts("me", random.Random(1)))
    assert isinstance(uploader.answer([("it", Wanted(0, 1))], 0.3), Nothing)
    assert isinstance(uploader.answer([("it", Wanted(0, 1, {0: 10}))], 0.1), Nothing), (
        "it has no more than the downloader"
    )
    assert isinstance(uploader.answer([("it", Wanted(0, 1))], 0.1), Upload)


def test_a_piece_is_overdue_after_a_multiple_of_the_usual_time():
    pace, arrival = PieceRate(), Arrival(PIECE_BYTES, 5.0, 0, 10)
    assert pace.overdue_at(arrival, 7.0) > 7.0
    pace.note(PIECE_BYTES, 2.0)
    assert pace.overdue_at(arrival, 7.0) == 5.0 + OVERDUE * 2.0


def test_a_short_rest_of_a_piece_barely_changes_the_usual_time():
    pace = PieceRate()
    pace.note(PIECE_BYTES, 1.0)
    pace.note(1, 1.0)
    usual_s = pace.seconds(PIECE_BYTES)
    assert usual_s is not None
    assert usual_s < 2.5


def test_the_last_uploader_is_asked_next_and_pauses_grow_while_all_refuse():
    contacts = Contacts("me", random.Random(1))
    contacts.hear(["me", "a"])
    downloader = Downloader(contacts)
    assert downloader.whom(0.0) == "a"
    pauses, now = [], 0.0
    for _ in range(6):
        downloader.refused(now)
        until = downloader.whom(now)
        assert isinstance(until, float)
        pauses.append(round(until - now, 6))
        now = until
    assert pauses == sorted(pauses)
    assert max(pauses) <= PAUSE_S_MAX + 1e-9
    downloader.got("b")
    assert downloader.whom(now) == "b"
    downloader.lost("a")
    assert isinstance(downloader.whom(now + 1), float), "no contact is left"


def test_contacts_are_bounded():
    contacts = Contacts("me", random.Random(1))
    contacts.hear(f"node-{number}" for number in range(1000))
    assert len(contacts.some(CONTACTS_MAX + 1)) == CONTACTS_MAX
    assert len(set(contacts.some(4))) == 4


def test_a_peer_that_offers_a_wanted_piece_is_asked_once_before_others():
    contacts = Contacts("me", random.Random(1))
    contacts.hear(["a", "b", "c"])
    downloader = Downloader(contacts)
    wanted = [("it", Wanted(3, 0b101))]
    contacts.offer("c", {"it": Wanted(0, 0b1111).had & 0b111111}, 1.0)
    contacts.offer("b", {"it": Wanted(3, 0b111).had}, 1.0)
    assert contacts.accept(wanted, 1.0) == "c", "b lacks the same pieces"
    assert contacts.accept(wanted, 1.0) is None, "an offer is accepted only once"
    contacts.offer("c", {"it": Wanted(4, 0).had}, 1.0)
    assert contacts.accept(wanted, 1.0 + 2 * OFFER_S) is None, "the offer has expired"
    contacts.offer("c", {"it": Wanted(4, 0).had}, 2.0)
    assert downloader.whom(2.0, wanted) == "c"


def test_a_node_offers_pieces_while_it_has_a_free_upload_slot():
    contacts = Contacts("me", random.Random(1))
    uploader: Uploader[str] = Uploader({"it": Pieces.complete(PIECE_BYTES)}.get, PieceRate(), contacts)
    uploads = [uploader.answer([("it", Wanted(0, 1))], 0.0) for _ in range(UPLOADS_MAX)]
    assert isinstance(uploader.answer([("it", Wanted(0, 1))], 0.0), Full)
    assert not contacts.has_free_slot
    assert isinstance(uploads[0], Upload)
    uploader.end(uploads[0], arrived=True)
    assert contacts.has_free_slot


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_an_urgent_piece_goes_first_however_often_it_was_uploaded(seed):
    rng = random.Random(seed)
    objects = {name: Pieces.complete(10**9) for name in "abc"}
    uploader = Uploader(objects.get, PieceRate(), Contacts("me", rng))
    for _ in range(200):
        urgent = rng.choice("abc")
        wanted = {name: Wanted(rng.randrange(4), rng.getrandbits(64) | 1, urgent=name == urgent) for name in objects}
        upload = uploader.answer(wanted.items(), 0.0)
        assert upload == Upload(urgent, wanted[urgent].first, 0)
        uploader.end(upload, arrived=rng.random() < 0.8)
        objects[urgent].check()


@pytest.mark.parametrize("usual_s", [0.01, 2.0, 100.0])
def test_a_piece_becomes_urgent_while_the_runtime_waits_for_it_and_no_peer_sends_it(usual_s):
    pace, pieces, late = PieceRate(), Pieces(PIECE_BYTES * 3, PIECE_BYTES), URGENT_S_MAX + 1
    pace.note(PIECE_BYTES, usual_s)
    assert [pace.wanted(pieces, now).urgent for now in (0.0, URGENT_S, late)] == [False, False, True]
    pieces.begin(0, Arrival(PIECE_BYTES, late, 0, PIECE_BYTES))
    assert not pace.wanted(pieces, late).urgent
    pieces.end(0)
    assert not pace.wanted(pieces, late).urgent, "the wait for the next one has just begun"


def test_a_leader_whose_registry_is_slow_passes_on_what_is_urgent():
    pace, pieces = PieceRate(), Pieces(PIECE_BYTES * 2, PIECE_BYTES)
    pace.note(PIECE_BYTES, 0.1)
    pieces.begin(0, Arrival(PIECE_BYTES, 0.0, 0, 10))
    uploader = Uploader({"it": pieces}.get, pace, Contacts("me", random.Random(1)))
    assert uploader.answer([("it", Wanted(0, 1, {0: 10}, urgent=True))], 5.0) == Nothing()
    assert uploader.answer([("it", Wanted(0, 1, {0: 9}, urgent=True))], 5.0) == Upload("it", 0, 9)


def test_a_piece_that_is_nearly_there_gets_more_time():
    pace = PieceRate()
    pace.note(PIECE_BYTES, 1.0)
    half, nearly = (pace.overdue_at(Arrival(PIECE_BYTES, 0.0, 0, have), OVERDUE) for have in (50, 90))
    assert half == OVERDUE < nearly
