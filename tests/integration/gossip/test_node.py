"""Nodes on real sockets join, replicate changes and leave."""

import asyncio
import os
import signal
import socket
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from gossip import BindError, ClusterSecret, Config, EpochFileError, Node, UnansweredError
from gossip.state.epoch import Epoch
from gossip.wire.codec import encode
from gossip.wire.messages import QUESTION_BYTES_MAX, More, Sender
from tests.integration.gossip.nodes import SECRET, WAIT_S, cluster, configs, listens_to, names
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable

ROOT = Path(__file__).parent.parent.parent.parent


@pytest.mark.parametrize("secret", [None, SECRET], ids=["plain", "curve"])
async def test_three_nodes_join_and_see_each_others_changes(secret: ClusterSecret | None) -> None:
    async with cluster(configs(3, secret)) as (one, two, three):
        assert [member.attributes["peer_port"] for member in two.members()] == ["0", "2"]
        three.add(b"key")
        three.add(b"key")
        assert three.holds(b"key")
        assert three.holders(b"key") == [], "a node is not among its own answers"
        await until(lambda: names(one, b"key") == names(two, b"key") == ["node2"])
        two.add(b"key")
        await until(lambda: names(one, b"key") == ["node1", "node2"])
        three.remove(b"key")
        await until(lambda: names(one, b"key") == ["node1"] and names(two, b"key") == [])


async def test_a_large_change_arrives_whole() -> None:
    async with cluster(configs(2, SECRET)) as (one, two):
        keys = [b"%064d" % number for number in range(5000)]
        for key in keys:
            one.add(key)
        await until(lambda: two.gauges().pairs == len(keys))
        assert two.gauges().keys == len(keys)


async def test_changes_while_a_large_node_starts_are_replicated_and_the_loop_is_not_blocked() -> None:
    first, second = configs(2, SECRET)
    large = Node(second)
    keys = [b"%064d" % number for number in range(20_000)]
    for key in keys:
        large.add(key)

    async def change() -> None:
        while large._held_back is None:
            await asyncio.sleep(0)
        large.add(b"late")
        large.remove(keys[0])
        assert large.holds(keys[0]), "it waits"

    async with Node(first) as node:
        changing = asyncio.create_task(change())
        async with large:
            await changing
            assert large.holds(b"late")
            assert not large.holds(keys[0])
            await until(lambda: names(node, b"late") == ["node1"])
            assert names(node, keys[0]) == []
            assert names(node, keys[1]) == ["node1"]


async def test_keys_are_found_by_their_group() -> None:
    def group_of(key: bytes) -> bytes | None:
        group, separator, _ = key.partition(b"@")
        return group if separator else None

    first, second = configs(2)
    async with Node(first, group_of=group_of) as one, Node(second, group_of=group_of) as two:
        one.add(b"name@1")
        two.add(b"name@2")
        two.add(b"nameless")
        await until(lambda: one.keys_in_group(b"name") == two.keys_in_group(b"name") == [b"name@1", b"name@2"])
        one.remove(b"name@1")
        await until(lambda: two.keys_in_group(b"name") == [b"name@2"])


async def test_a_node_that_leaves_is_gone_with_its_keys() -> None:
    settings = configs(3, SECRET)
    async with cluster(settings[:2]) as (one, _two):
        async with Node(settings[2]) as three:
            three.add(b"key")
            await until(lambda: names(one, b"key") == ["node2"] and listens_to(one, "node2"))
        await until(lambda: names(one, b"key") == [])
        assert [member.name for member in one.members()] == ["node1"]


async def test_a_port_in_use_is_a_clear_error_and_nothing_stays_open() -> None:
    first, second = configs(2)
    clash = Config(name="clash", publish_port=second.publish_port, router_port=first.router_port)
    async with Node(first):
        with pytest.raises(BindError, match=str(first.router_port)):
            await Node(clash).__aenter__()
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", second.publish_port))


async def test_an_epoch_file_that_cannot_be_written_is_a_clear_error(tmp_path: Path) -> None:
    [config] = configs(1)
    config = Config(
        name="a",
        publish_port=config.publish_port,
        router_port=config.router_port,
        epoch_file=tmp_path / "missing" / "epoch",
    )
    with pytest.raises(EpochFileError, match="epoch"):
        await Node(config).__aenter__()


async def test_a_node_can_go_on_without_its_epoch_file(tmp_path: Path) -> None:
    [config] = configs(1)
    config = Config(
        name="a", publish_port=config.publish_port, router_port=config.router_port, epoch_file=tmp_path / "no" / "epoch"
    )
    failures: list[EpochFileError] = []
    async with Node(config, epoch_file_failed=failures.append) as node:
        assert node.me.epoch.counter == 1
    assert [str(tmp_path) in str(failure) for failure in failures] == [True]


async def test_each_start_takes_a_higher_epoch(tmp_path: Path) -> None:
    [config] = configs(1)
    counters = []
    for _ in range(3):
        again = Config(
            name="a",
            publish_port=config.publish_port,
            router_port=config.router_port,
            epoch_file=tmp_path / "epoch",
        )
        async with Node(again) as node:
            counters.append(node.me.epoch.counter)
    assert counters == [1, 2, 3]


async def test_a_restarted_node_sends_only_the_changed_keys(tmp_path: Path) -> None:
    ours, theirs = configs(2)
    theirs = replace(theirs, epoch_file=tmp_path / "epoch")
    keys = [b"%033d" % number for number in range(3000)]

    async def cost(held: list[bytes]) -> int:
        """Return the bytes that the staying node receives while the other starts with these keys and leaves."""
        before, other = staying.counters.bytes_in, Node(theirs)
        for key in held:
            other.add(key)
        async with other:
            await until(lambda: {key for _, key in staying._replica.set.elements("node1")} == set(held))
            assert all(map(other.holds, held))
        return staying.counters.bytes_in - before

    async with Node(ours) as staying:
        assert await cost(keys) > 100_000
        assert await cost(keys[1:]) < 50_000
        assert await cost([*keys, b"new"]) < 50_000


@pytest.mark.parametrize(
    ("what", "happens"),
    [
        ("tick", lambda _node: None),
        ("receive", lambda node: node._received(encode("test", Sender("other", Epoch(1, 1)), More()), None)),
        ("connected", lambda node: node._connected("other")),
        ("disconnected", lambda node: node._disconnected("other")),
    ],
)
async def test_an_internal_failure_is_raised_by_run(
    what: str, happens: Callable[[Node], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    [config] = configs(1)
    async with Node(config) as node:

        def fail(*_arguments: object) -> None:
            raise ZeroDivisionError

        monkeypatch.setattr(node._replica, what, fail)
        happens(node)
        with pytest.raises(ZeroDivisionError):
            await asyncio.wait_for(node.run(), WAIT_S)


async def test_a_node_that_slept_for_days_forgets_all_members_and_joins_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with cluster(configs(2)) as (node, other):
        other.add(b"key")
        await until(lambda: names(node, b"key") == ["node1"])
        asked: list[int] = []
        clock = time.clock_gettime

        def slept(clock_id: int) -> float:
            asked.append(clock_id)
            return clock(clock_id) + node.config.forget_s

        monkeypatch.setattr(time, "clock_gettime", slept)
        async with asyncio.timeout(WAIT_S):
            while names(node, b"key"):
                await asyncio.sleep(0)  # it may know the key again a few turns later
        assert set(asked) == {time.CLOCK_BOOTTIME}, "the clock that goes on while the machine sleeps"
        await until(lambda: names(node, b"key") == ["node1"])


async def test_a_killed_process_is_ranked_last_and_returns_without_resending_its_keys(tmp_path: Path) -> None:
    ours, theirs = configs(2, SECRET)
    script = f"""
import asyncio
import time
from gossip import ClusterSecret, Config, Node
from pathlib import Path
config = Config(name="node1", cluster="test", publish_port={theirs.publish_port}, router_port={theirs.router_port},
    seeds={ours.seeds!r}, epoch_file=Path({str(tmp_path / "epoch")!r}),
    secret=ClusterSecret(b"a secret of tests, of more than thirty-two bytes"))
async def main():
    node = Node(config)
    for number in range(100):
        node.add(b"key%d" % number)
    async with node:
        await node.run()
asyncio.run(main())
"""
    async with Node(ours) as node:
        run = asyncio.create_task(node.run())
        epochs = []
        for life in range(2):
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-W", "error", "-c", script, env={**os.environ, "PYTHONPATH": str(ROOT)}
            )
            try:
                await until(lambda: names(node, b"key99") == ["node1"] and node.gauges().members_normal == 1)
                await until(lambda life=life: node.counters.rebases == life)  # type: ignore[misc]
                # Only a subscriber notices its end at once, and so far it may be known only from its requests.
                await until(lambda: listens_to(node, "node1"))
                epochs.append(node.holders(b"key99")[0].epoch.counter)
            finally:
                process.send_signal(signal.SIGKILL)
                await process.wait()
            await until(lambda: node.gauges().members_last == 1)
            assert names(node, b"key99") == ["node1"], "ranked last at once, and not hidden yet"
        await until(lambda: names(node, b"key99") == [])
        assert epochs == [1, 2]
        assert node.counters.pulls <= 1, "only in the first life its content was sent"
        assert not run.done()
        run.cancel()


async def test_an_application_sends_requests_to_another_member() -> None:
    async with cluster(configs(3, SECRET)) as (one, two, three):
        two.answer_with(lambda name, payload: f"{name} says {payload.decode()}".encode())
        three.answer_with(lambda _name, payload: bytes([payload[0]]) if payload else payload[1:] + bytes([999]))
        assert await one.ask("node1", b"hello", WAIT_S) == b"node0 says hello"
        assert await two.ask("node1", b"me", WAIT_S) == b"node1 says me", "a node may ask itself"
        # Open the connection first, because only a limited number of messages can wait for it.
        assert await one.ask("node2", b"!", WAIT_S) == b"!"
        answers = await asyncio.gather(*(one.ask("node2", bytes([number]), WAIT_S) for number in range(100)))
        assert answers == [bytes([number]) for number in range(100)]
        with pytest.raises(UnansweredError, match="node2 did not answer"):
            await one.ask("node2", b"", 0.2)
        await until(lambda: three.counters.dropped["question"] > 0)
        assert three.counters.dropped["question"] == 1, "what the application cannot read is counted"
        with pytest.raises(UnansweredError, match="node9 is not a member"):
            await one.ask("node9", b"", 0.2)


async def test_a_failing_handler_fails_only_that_request(caplog: pytest.LogCaptureFixture) -> None:
    responses = {b"web": b"8080", b"text": "8080", b"none": None, b"large": bytes(QUESTION_BYTES_MAX + 1)}
    async with cluster(configs(2, SECRET)) as (one, two):
        two.answer_with(lambda _name, payload: responses[payload])
        for payload in (b"missing", b"text", b"none", b"large"):
            with pytest.raises(UnansweredError):
                await one.ask("node1", payload, 0.05)
        assert await one.ask("node1", b"web", WAIT_S) == b"8080"
        assert two.add(b"key")
        assert two.counters.dropped["handler"] == 4
    assert [record.exc_info[0] for record in caplog.records] == [KeyError, TypeError, TypeError, OverflowError]


def test_a_handler_that_cannot_return_bytes_is_refused() -> None:
    class Service:
        async def __call__(self, name: str, payload: bytes) -> bytes:
            return payload

    for handler in (Service(), Service().__call__, partial(Service.__call__, None), b"bytes"):
        with pytest.raises(TypeError, match="not async"):
            Node(Config("a")).answer_with(handler)


async def test_a_late_response_is_dropped() -> None:
    async with cluster(configs(2, SECRET)) as (one, two):

        def answer(_name: str, _payload: bytes) -> bytes:
            time.sleep(0.3)
            return b"late"

        two.answer_with(answer)
        with pytest.raises(UnansweredError):
            await one.ask("node1", b"", 0.05)
        await until(lambda: one.counters.dropped["answer"] == 1)
