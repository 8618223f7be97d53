"""Events and waits on real sockets, the reporting of a node's failure, and the checks of arguments."""

import asyncio
from dataclasses import replace

import pytest

from gossip import Config, ConfigError, DuplicateNameError, Joined, Left, Node, NotRunningError
from gossip.state import or_set
from tests.integration.gossip.nodes import cluster, configs, listens_to
from tests.waiting import PATIENCE_S, until


def break_node(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node._replica, "disconnected", lambda *_: 1 / 0)
    node._disconnected("other")


async def test_a_subscription_reports_joins_and_leaves_and_ends_with_the_node() -> None:
    first, second = configs(2)

    async def collect(node: Node) -> None:
        async for event in node.events():
            if isinstance(event, Joined | Left):
                seen.append((type(event), event.member.name))  # noqa: PERF401 - each is checked as it arrives

    seen: list[tuple[type, str]] = []
    async with Node(first) as node:
        collecting = asyncio.create_task(collect(node))
        async with Node(second):
            await until(lambda: listens_to(node, "node1"))
        await until(lambda: len(seen) == 2)
    await asyncio.wait_for(collecting, PATIENCE_S)
    assert seen == [(Joined, "node1"), (Left, "node1")]


async def test_a_watch_reports_that_a_key_gains_and_loses_a_holder() -> None:
    async with cluster(configs(2)) as (node, other), asyncio.timeout(PATIENCE_S):
        watch = node.watch(b"key")
        node.add(b"key")
        other.add(b"key")
        assert await anext(watch) == Joined(other.me)
        assert node.watch(b"key").pending() == [Joined(other.me)]
        other.remove(b"key")
        assert await anext(watch) == Left(other.me)
        assert node.holders(b"key") == []


async def test_a_cancelled_wait_loses_no_event() -> None:
    first, second = configs(2)
    async with Node(first) as node:
        events = node.events()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 0.01)
        async with Node(second) as other:
            assert await asyncio.wait_for(anext(events), PATIENCE_S) == Joined(other.me)


async def test_a_closed_or_dropped_subscription_is_removed_from_the_node() -> None:
    [config] = configs(1)
    async with Node(config) as node:
        closed, dropped = node.events(), node.events()
        waiting = asyncio.ensure_future(anext(closed, "ended"))
        await asyncio.sleep(0)
        closed.close()
        del dropped
        assert await asyncio.wait_for(waiting, PATIENCE_S) == "ended"
        assert node._replica._event_queues == ()
        assert node._waiters._conditions == {}


async def test_wait_for_holder_returns_the_holder_or_times_out_or_ends_with_the_node() -> None:
    async with cluster(configs(2)) as (node, other):
        waiting = asyncio.create_task(node.wait_for_holder(b"key", PATIENCE_S))
        forever = asyncio.create_task(node.wait_for_holder(b"never"))
        node.add(b"key")
        with pytest.raises(TimeoutError):
            await node.wait_for_holder(b"key", 0.05)
        other.add(b"key")
        assert [member.name for member in await waiting] == ["node1"]
    with pytest.raises(NotRunningError):
        await asyncio.wait_for(forever, PATIENCE_S)


async def test_a_node_whose_name_is_taken_raises_from_members(caplog: pytest.LogCaptureFixture) -> None:
    seed, first, second = configs(3)
    async with Node(seed), Node(first) as one, Node(replace(second, name=first.name)) as other:
        with pytest.raises(DuplicateNameError):
            await until(lambda: one.members() is other.members())
    assert "gossip node node1 has failed: another node named node1" in caplog.text


async def test_a_failure_is_raised_by_waits_and_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    [config] = configs(1)
    async with Node(config) as node:
        waits = node.wait_joined(PATIENCE_S), node.wait_for_holder(b"key"), anext(node.events())
        waiting = asyncio.gather(*waits, return_exceptions=True)
        await asyncio.sleep(0)
        break_node(node, monkeypatch)
        assert [type(each) for each in await waiting] == [ZeroDivisionError] * 3
        for call in (node.holders, node.add, node.remove):
            with pytest.raises(ZeroDivisionError):
                call(b"key")


async def test_an_unnoticed_failure_is_raised_at_the_end_of_the_block(monkeypatch: pytest.MonkeyPatch) -> None:
    [config] = configs(1)
    with pytest.raises(ZeroDivisionError):
        async with Node(config) as node:
            break_node(node, monkeypatch)


async def test_a_failure_that_run_reports_is_not_logged_and_queries_keep_working(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    [config] = configs(1)
    async with Node(config) as node:
        running = asyncio.create_task(node.run())
        await asyncio.sleep(0)
        break_node(node, monkeypatch)
        with pytest.raises(ZeroDivisionError):
            await running
        assert node.members() == node.holders(b"key") == []
    assert not caplog.messages


@pytest.mark.parametrize("call", ["add", "remove", "holds", "holders", "keys_in_group", "watch"])
def test_a_key_that_is_not_bytes_raises(call: str) -> None:
    with pytest.raises(TypeError, match="must be bytes, not str"):
        getattr(Node(Config("a")), call)("text")


def test_add_all_adds_nothing_if_a_key_is_not_bytes() -> None:
    node = Node(Config("a"))
    with pytest.raises(TypeError):
        node.add_all([b"key", "text"])  # type: ignore[list-item]
    assert not node.holds(b"key")


def test_refused_keys_are_reported_to_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(or_set, "KEYS_PER_OWNER_MAX", 2)
    node = Node(Config("a"))
    assert [node.add(key) for key in (b"one", b"one", b"", bytes(1025))] == [True, True, False, False]
    assert node.add_all([b"one"]) == []
    assert node.add_all([b"one", b"two", b"three"]) == [b"three"]
    assert node.counters.refused_keys == 3


def test_a_secret_is_checked_and_never_shown() -> None:
    assert "xxxx" not in repr(Config("a", secret=b"x" * 32))
    for secret in (b"xxxx", "x" * 32):
        with pytest.raises(ConfigError, match="secret") as raised:
            Config("a", secret=secret)  # type: ignore[arg-type]
        assert "xxxx" not in str(raised.value)
