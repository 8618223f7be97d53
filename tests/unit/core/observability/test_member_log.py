"""The log names members that go down and return, and loopback addresses in a cluster on a network."""

import asyncio
from dataclasses import replace

import pytest

from gossip import Node, Status
from gossip.state.membership import Claim
from gossip.wire.messages import Members, Sender
from mirror.core.observability import member_log
from tests.integration.gossip.nodes import configs
from tests.waiting import until


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    """Return a function that gives a node some records and returns the resulting log. The node has no sockets."""
    monkeypatch.setattr(member_log, "BATCH_S", 0.001)
    caplog.set_level("INFO", "mirror.members")

    async def run(address: str, *batches: list[dict]) -> list[str]:
        node = Node(replace(configs(1)[0], advertise_address=address))
        node._replica.start(0.0)
        logging = asyncio.create_task(member_log.log_members(node))
        for count, batch in enumerate(batches, 1):
            for changes in batch:
                claim = Claim(replace(node.me, **changes))
                node._replica.receive(Sender("relay", node.me.epoch), Members((claim,)), 0.0)
            node._waiters.wake()
            await until(lambda count=count: len(caplog.messages) >= count)
        logging.cancel()
        return caplog.messages

    return run


async def test_failures_are_logged_together_and_a_leave_is_not_logged(logged) -> None:
    joins = [{"name": name} for name in "abc"]
    ends = [{"name": "a", "status": Status.DOWN}, {"name": "b", "status": Status.DOWN}]
    messages = await logged(
        "127.0.0.1", [*joins, *ends, {"name": "c", "status": Status.LEFT}], [{"name": "a", "refutation": 1}]
    )
    assert messages == ["members a, b are down: no response to probes", "member a is up again"]


@pytest.mark.parametrize(
    ("own", "other", "start"),
    [("127.0.0.1", "192.0.2.1", "this agent advertises"), ("192.0.2.1", "127.0.0.1", "member a advertises")],
)
async def test_a_loopback_address_on_a_network_is_logged_on_both_sides(logged, own, other, start) -> None:
    [message] = await logged(own, [{"name": "a", "address": other}])
    assert message.startswith(f"{start} the loopback address 127.0.0.1")
