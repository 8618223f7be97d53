"""Clients without the secret are refused, and invalid messages are counted and dropped."""

import asyncio
import os
import socket
from contextlib import suppress

import zmq

from gossip import Config, Node
from gossip.network.transport import Knock
from gossip.state.epoch import Epoch
from gossip.wire.codec import MESSAGE_BYTES_MAX, encode
from gossip.wire.messages import Join, Pull, Sender
from tests.integration.gossip.nodes import OTHER_SECRET, SECRET, cluster, configs, member_keys, names, stranger
from tests.waiting import until


async def test_a_client_without_the_clusters_key_is_refused() -> None:
    own_key = (SECRET.curve_keys()[0].public, *zmq.curve_keypair())
    for keys in (None, own_key, member_keys(OTHER_SECRET)):
        async with cluster(configs(1, SECRET)) as [node]:
            join = encode("test", Sender("stranger", Epoch(1, 1)), Join(node.me))
            async with (
                stranger(zmq.DEALER, node.config.router_port, keys) as asker,
                stranger(zmq.SUB, node.config.publish_port, keys) as listener,
            ):
                listener.subscribe(b"")
                # libzmq may already have given up on the refused connection.
                with suppress(zmq.Again):
                    await asker.send_multipart(join, zmq.NOBLOCK)
                await until(lambda node=node: node.counters.refused_connections >= 2)  # type: ignore[misc]
                await asyncio.sleep(1.5)
                assert not await listener.poll(0), "no heartbeat"
                assert not await asker.poll(0), "no answer"
            assert node.counters.messages_in == 0


async def test_a_client_with_the_clusters_key_is_accepted() -> None:
    """The control for the test above, which shows that the keys caused the refusal."""
    async with cluster(configs(1, SECRET)) as [node]:
        sender = Sender("asker", Epoch(1, 1))
        async with (
            stranger(zmq.DEALER, node.config.router_port, member_keys(SECRET)) as asker,
            stranger(zmq.SUB, node.config.publish_port, member_keys(SECRET)) as listener,
        ):
            listener.subscribe(b"H")
            assert await listener.poll(5000)
            await asker.send_multipart(encode("test", sender, Pull(())))
            await until(lambda: node.counters.messages_in == 1)


async def test_nodes_with_another_secret_or_none_do_not_join() -> None:
    ours, theirs = configs(2, SECRET)
    for secret in (OTHER_SECRET, None):
        other = Config(
            name="other",
            cluster="test",
            publish_port=theirs.publish_port,
            router_port=theirs.router_port,
            seeds=ours.seeds,
            secret=secret,
        )
        async with Node(ours) as node, Node(other) as outsider:
            await until(lambda node=node: node.counters.refused_connections > 0)  # type: ignore[misc]
            await asyncio.sleep(1.0)
            assert node.members() == outsider.members() == []
            assert outsider.counters.messages_in == 0


async def test_replayed_messages_change_nothing() -> None:
    async with cluster(configs(2, SECRET)) as (node, other):
        recorded: list[list[bytes]] = []
        async with stranger(zmq.SUB, other.config.publish_port, member_keys(SECRET)) as listener:
            listener.subscribe(b"")
            assert await listener.poll(5000), "a heartbeat"
            other.add(b"gone")
            other.add(b"stays")
            await until(lambda: names(node, b"stays") == ["node1"])
            other.remove(b"gone")
            await until(lambda: names(node, b"gone") == [])
            while await listener.poll(100):
                recorded.append(await listener.recv_multipart())
        assert any(frames[0] == b"E" for frames in recorded)
        before = node.members(), node.gauges()
        async with stranger(zmq.DEALER, node.config.router_port, member_keys(SECRET)) as asker:
            heard = node.counters.messages_in
            for frames in recorded * 20:
                await asker.send_multipart(frames)
            await until(lambda: node.counters.messages_in >= heard + 20 * len(recorded))
        assert names(node, b"gone") == []
        assert names(node, b"stays") == ["node1"]
        assert (node.members(), node.gauges()) == before
        assert not node.counters.audit_mismatches


async def test_invalid_messages_are_counted_and_dropped_and_the_node_keeps_working() -> None:
    async with cluster(configs(2)) as (node, other):
        sender = Sender("asker", Epoch(1, 1))
        good = encode("test", sender, Pull(()))
        cases = {
            "malformed": [
                [b""],
                [b"R", b""],
                [b"R", b"{"],
                [b"R", b"[]"],
                good[:1],
                [b"R", good[1][:-1]],
                [os.urandom(64) for _ in range(4)],
                [b"R", b"[" * 100_000],
            ],
            "cluster": [encode("elsewhere", sender, Pull(()))],
            "version": [[b"R", good[1].replace(b'"v":1', b'"v":99')]],
            "oversized": [[b"R", b"x" * MESSAGE_BYTES_MAX], [b"R"] * 1000],
        }
        async with stranger(zmq.DEALER, node.config.router_port, None) as asker:
            for reason, messages in cases.items():
                for frames in messages:
                    before = node.counters.dropped[reason]
                    await asker.send_multipart(frames)
                    await until(
                        lambda reason=reason, before=before: node.counters.dropped[reason] == before + 1  # type: ignore[misc]
                    )
        with socket.create_connection(("127.0.0.1", node.config.router_port)) as plain:
            plain.sendall(os.urandom(4096))
        async with stranger(zmq.DEALER, node.config.router_port, None) as asker:
            # libzmq itself closes a connection whose frame exceeds the message limit.
            await asker.send_multipart([b"R", bytes(MESSAGE_BYTES_MAX + 1)])
            await asyncio.sleep(0.2)
        other.add(b"still alive")
        await until(lambda: names(node, b"still alive") == ["node1"])


async def test_a_node_reports_whom_it_refuses_and_why() -> None:
    ours, theirs = configs(2, SECRET)
    for secret, cluster_name, reason in (
        (OTHER_SECRET, "test", "127.0.0.1 does not have this cluster's secret"),
        (None, "test", "127.0.0.1 does not have this cluster's secret"),
        (SECRET, "elsewhere", "'other' is of the cluster 'elsewhere', not 'test'"),
    ):
        other = Config(
            name="other",
            cluster=cluster_name,
            publish_port=theirs.publish_port,
            router_port=theirs.router_port,
            seeds=ours.seeds,
            secret=secret,
        )
        told: list[str] = []
        async with Node(ours, refused=told.append), Node(other):
            # On a busy machine a refused connection can close before its address is read. A later one reports it.
            await until(lambda told=told, reason=reason: reason in told)  # type: ignore[misc]


async def test_an_abandoned_or_slow_handshake_of_a_member_is_not_reported_as_a_wrong_secret() -> None:
    async with cluster(configs(2, SECRET)) as [node, _]:
        for _ in range(3):
            reader, writer = await asyncio.open_connection("127.0.0.1", node.config.router_port)
            assert await reader.read(1), "the handshake has begun"
            await asyncio.sleep(0.2)  # the node reads the address meanwhile
            writer.close()
            await writer.wait_closed()
        with socket.create_server(("127.0.0.1", 0)) as busy:
            port = busy.getsockname()[1]
            assert await node.knock("127.0.0.1", port, publishes=False, timeout_s=0.5) is Knock.UNANSWERED
        assert node.counters.refused_connections == 0
