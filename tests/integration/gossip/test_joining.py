"""`wait_joined` returns after a join, and otherwise names each seed's problem."""

import asyncio
import socket
from dataclasses import replace

import pytest

from gossip import JoinCause, JoinError, Node
from gossip.network.join_diagnosis import loopback_problem
from tests.integration.gossip.nodes import OTHER_SECRET, SECRET, configs
from tests.support.ports import free_port
from tests.waiting import PATIENCE_S, until


class Http(asyncio.Protocol):
    """A server that refuses anything with an HTTP error."""

    def connection_made(self, transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        self.transport.close()


async def test_wait_joined_returns_when_a_member_is_known_and_a_secret_may_be_bytes() -> None:
    first, second = configs(2, SECRET)
    second = replace(second, secret=b"a secret of tests, of more than thirty-two bytes")
    async with Node(first) as seed, Node(second) as node:
        await asyncio.gather(seed.wait_joined(PATIENCE_S), node.wait_joined(PATIENCE_S))
        assert [member.name for member in node.members()] == ["node0"]
        assert await node.diagnose_seeds(timeout_s=PATIENCE_S) == []
        assert seed.counters.refused_connections == 0


async def test_the_error_names_each_seed_and_the_node_keeps_trying() -> None:
    first, second = configs(2)
    closed = free_port()
    async with Node(replace(second, seeds=(*second.seeds, f"127.0.0.1:{closed}"))) as node:
        with pytest.raises(JoinError) as raised:
            await node.wait_joined(0.3)
        assert [(each.port, each.cause) for each in raised.value.problems] == [
            (first.router_port, JoinCause.NO_ANSWER),
            (closed, JoinCause.NO_ANSWER),
        ]
        assert f"127.0.0.1:{closed} does not answer" in str(raised.value)
        async with Node(first):
            await node.wait_joined(PATIENCE_S)


async def test_a_node_that_is_its_only_seed_has_no_problem_to_name() -> None:
    [config] = configs(1)
    async with Node(replace(config, seeds=(*config.seeds, f"127.0.0.2:{config.router_port}"))) as node:
        with pytest.raises(JoinError, match="no seed but itself") as raised:
            await node.wait_joined(0.6)
    assert raised.value.problems == ()


async def test_each_mismatch_with_a_running_seed_has_its_own_cause() -> None:
    """The cases run at the same time, because each waits for a timeout."""

    async def cause(seed_secret, port: int | str = "router_port", **changes) -> JoinCause:
        first, second = configs(2, seed_secret)
        number = port if isinstance(port, int) else getattr(first, port)
        async with Node(first), Node(replace(second, seeds=(f"127.0.0.1:{number}",), **changes)) as node:
            [problem] = await node.diagnose_seeds(timeout_s=6)
        return problem.cause

    http_port = free_port()
    async with await asyncio.get_running_loop().create_server(Http, "127.0.0.1", http_port):
        found = await asyncio.gather(
            cause(SECRET, secret=OTHER_SECRET),
            cause(SECRET, secret=None),
            cause(None, secret=SECRET),
            cause(SECRET, cluster="other"),
            cause(SECRET, "publish_port"),
            cause(None, "publish_port"),
            cause(SECRET, http_port),
        )
    assert found == [*[JoinCause.OTHER_SECRET] * 3, JoinCause.OTHER_CLUSTER, *[JoinCause.WRONG_PORT] * 3]


async def test_a_name_that_does_not_resolve_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_arguments: object, **_options: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    [config] = configs(1)
    async with Node(replace(config, seeds=("seed.test:1",))) as node:
        [problem] = await node.diagnose_seeds(timeout_s=PATIENCE_S)
    assert problem.cause is JoinCause.UNKNOWN_HOST
    assert str(problem) == "seed.test:1 cannot be resolved: Name or service not known"


async def test_a_diagnosis_joins_through_a_seed_that_works() -> None:
    first, second = configs(2, SECRET)
    async with Node(first), Node(replace(second, seeds=())) as node:
        assert await node.diagnose_seeds(second.seeds, timeout_s=PATIENCE_S) == []
        await until(node.members)


@pytest.mark.parametrize(
    ("own", "other", "is_problem"),
    [
        ("127.0.0.1", "192.0.2.1", True),
        ("localhost", "node.test", True),
        ("127.0.0.1", "127.0.0.2", False),
        ("::1", "localhost", False),
        ("192.0.2.2", "192.0.2.1", False),
    ],
)
def test_a_loopback_address_is_a_problem_only_for_other_machines(own: str, other: str, is_problem: bool) -> None:
    assert (loopback_problem(own, other, 1) is not None) == is_problem
