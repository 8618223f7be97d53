"""When two leaders fetch the same object from the registry, one of them continues from the other."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from mirror.compat.retired.second_leader import TRIES_MAX, give_way
from mirror.core.content.source import read_all
from mirror.core.errors import NotFoundError
from mirror.core.oci import ByteRange
from mirror.p2p.coordination.leases import AHEAD_BYTES, ATTACHED_S, RENEW_S, Leases
from mirror.p2p.coordination.messages import Claim, End, Follow, Noted, Release, Renewal, Scope
from tests.support.fakes import BLOB, CHUNK_BYTES, DATA, FakeRegistry

IT = Scope.CLUSTER, "it"


@dataclass
class Lease:
    ended: End | None = None
    rival: str = "ann"

    def end(self, end):
        self.ended = end


async def lead_beside(rival):
    registry, lease = FakeRegistry(), Lease()
    content = await registry.open(BLOB)
    give_way(content, lease, lambda _, position: rival.open(BLOB.in_part(ByteRange.starting_at(position))))
    assert await read_all(content.body, len(DATA)) == DATA
    return registry.given, lease.ended, content.givers


async def test_the_rest_comes_from_the_other_leader():
    assert await lead_beside(FakeRegistry(origin="peer")) == (CHUNK_BYTES, End.LOST, ["upstream", "peer"])


@pytest.mark.parametrize("wrong", [{"failures": [NotFoundError("gone past it")] * 9}, {"data": DATA[:-1]}])
async def test_a_rival_that_cannot_serve_the_rest_is_tried_a_few_times_and_no_byte_is_lost(wrong, monkeypatch):
    monkeypatch.setattr("mirror.compat.retired.second_leader.PAUSE_S", 0)
    rival = FakeRegistry(**wrong)
    assert await lead_beside(rival) == (len(DATA), None, ["upstream"])
    assert len(rival.opened) == TRIES_MAX


def led_by_ann():
    leases = Leases(lambda _: True, lambda: False)
    leases.answer("ann", Claim(*IT), 0)
    assert leases.answer("ann", Renewal(*IT, 100), 0) == Noted()
    return leases


def test_a_second_leader_is_told_of_the_first_unless_that_is_far_behind_or_stands_still():
    leases = led_by_ann()
    assert leases.answer("bob", Renewal(*IT, 10), 0) == Follow("ann")
    assert leases.answer("bob", Renewal(*IT, 2 * AHEAD_BYTES), 0) == Noted()
    assert leases.answer("bob", Renewal(*IT, 10), 3 * RENEW_S) == Noted()


def test_a_newcomer_that_alone_cannot_reach_a_leader_that_is_done_is_sent_to_a_follower():
    leases = led_by_ann()
    leases.answer("bob", Claim(*IT), 0)
    leases.answer("ann", Release(*IT, End.DONE), ATTACHED_S)
    assert leases.answer("cyd", Claim(*IT, lost=("ann",)), ATTACHED_S) == Follow("bob")
    assert not isinstance(leases.answer("dee", Claim(*IT, lost=("ann",)), ATTACHED_S), Follow), "ann may be gone"
