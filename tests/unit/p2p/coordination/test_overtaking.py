"""A follower leaves a slow uploader only for a source that it has measured to be much faster."""

from __future__ import annotations

import asyncio

import pytest

from mirror.core.errors import RefusedError
from mirror.p2p.cluster.keys import object_name
from mirror.p2p.coordination import overtaking
from mirror.p2p.coordination.leases import Leases
from mirror.p2p.coordination.messages import Claim, Follow, Lead, Renewal, Scope, Wait
from mirror.p2p.coordination.overtaking import Overtaking, Routes
from tests.fakes import BLOB, CHUNK_BYTES, DATA, FakeCluster, FakePeer, FakeRegistry
from tests.simulated_time import run

RATE = 300_000
IT = Scope.CLUSTER, object_name(BLOB.repository.registry, BLOB.digest)


@pytest.fixture(autouse=True)
def small_blobs(monkeypatch):
    monkeypatch.setattr(overtaking, "WINDOW_FROM_BYTES", len(DATA))


async def overtakes(source, lineage=("a-1",), *, position=0, waited_at=float("-inf"), rate_limit_s=0.0):
    """Whether a follower of `lineage` continues from `source`, which is behind its uploader."""
    cluster = FakeCluster(["a-1", "a-2", "a-3"])
    await asyncio.sleep(10)
    assert await cluster.claims_of("a-1").claim(Claim(*IT)) == Lead()

    async def get_token(_registry, _challenge):
        return "anonymous"

    routes = Routes(
        lambda _holders, request, _search: source.open(request),
        source.open,
        source,
        cluster.node("a-3"),
        cluster.claims_of("a-3"),
        lambda _: waited_at,
        lambda _: rate_limit_s,
        get_token,
    )
    follower, content = Overtaking(BLOB, routes), await FakePeer(name=lineage[0]).open(BLOB)
    content.source, content.lineage = "peer_in_flight", lineage
    follower.watch(content)
    for _ in range(5):
        await follower.ask_uploader(lineage[0], position, RATE, 0)
    rest = await content.successor(position + 7)
    assert content.stream.left == (rest is not None)
    return rest is not None and rest.positions == range(position + 7, len(DATA))


@pytest.mark.parametrize("lineage", [("a-1",), ("a-2", "a-1")])
@pytest.mark.parametrize(("factor", "expected"), [(1, False), (2.5, False), (4, True)])
def test_one_sample_decides(lineage, factor, expected):
    source = FakeRegistry(chunk_s=CHUNK_BYTES / RATE / factor)
    assert run(overtakes(source, lineage)) == expected
    assert (len(source.opened), source.closed) == (1 + expected, 1)


def test_a_healthy_chain_sends_no_sample():
    source = FakeRegistry(open_until=RATE)
    assert not run(overtakes(source, ("a-2", "a-1")))
    assert source.given == 0


@pytest.mark.parametrize("reason", [{"position": len(DATA) - RATE}, {"waited_at": float("inf")}, {"rate_limit_s": 9}])
def test_the_registry_is_not_asked_without_a_possible_gain(reason):
    registry = FakeRegistry()
    assert not run(overtakes(registry, **reason))
    assert not registry.opened


@pytest.mark.parametrize("is_public", [True, False])
def test_a_follower_without_a_token_takes_over_only_a_public_image(is_public):
    refusal = RefusedError(401, [("WWW-Authenticate", 'Bearer realm="https://registry.test/token"')], b"")
    registry = FakeRegistry(failures=[refusal] * (1 if is_public else 2))
    assert run(overtakes(registry)) == is_public
    assert registry.opened[-1].authorization == "Bearer anonymous"


def test_one_follower_gets_the_lease_of_a_leader_that_is_not_far_ahead():
    leases = Leases(lambda _: True, lambda: False)
    leases.answer("ann", Renewal(*IT, 100), 0)
    assert isinstance(leases.answer("bob", Claim(*IT, 10, slow="ann", slow_below=50), 0), Wait)
    assert leases.answer("bob", Claim(*IT, 90, slow="ann", slow_below=130), 0) == Lead()
    assert isinstance(leases.answer("cyd", Claim(*IT, 90, slow="ann", slow_below=130), 0), Wait)
    leases.answer("bob", Renewal(*IT, 200), 0)
    assert leases.answer("ann", Renewal(*IT, 110), 0) == Follow("bob")
