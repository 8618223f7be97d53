"""No record of another member makes a node on real sockets fail, and `Config` refuses what ZeroMQ refuses.

Each generated address is either a loopback address or invalid, and each port is the test's own. The tests therefore
reach neither a name server nor another program.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip import Config, ConfigError, Member, UnansweredError
from gossip.config import OTHER_ADDRESS
from gossip.network.channel import endpoint
from gossip.state.membership import Claim, Status
from gossip.wire.codec import encode
from gossip.wire.messages import Members, PingRequest, Sender
from tests.integration.gossip.nodes import SECRET, WAIT_S, cluster, configs, member_keys, stranger
from tests.property.member_strategies import members
from tests.support.ports import free_ports
from tests.waiting import until

loopback = st.sampled_from(["127.0.0.1", "::1", "::1%lo", "::ffff:127.0.0.1"])
stray = st.sampled_from(" !\"#$&'()+,/<=>?@\\^`{|}~") | st.characters(min_codepoint=128, categories=("L", "N", "S"))
mistyped = st.builds(lambda text, at, character: text[:at] + character + text[at:], loopback, st.integers(0, 16), stray)
addresses = mistyped | loopback
records = st.builds(
    replace,
    members,
    address=addresses,
    attributes=st.fixed_dictionaries({}, optional={OTHER_ADDRESS: addresses}),
    status=st.just(Status.ALIVE) | st.sampled_from(Status),
    # These two are indexes into the test's ports.
    publish_port=st.integers(0, 2),
    router_port=st.integers(0, 2),
)


@pytest.mark.slow
@settings(max_examples=10)
@given(st.lists(records, min_size=6, max_size=10, unique_by=lambda record: record.name))
def test_members_still_reach_each_other_after_any_records(generated: list[Member]) -> None:
    async def scene() -> None:
        async with (
            cluster(configs(2, SECRET)) as (one, two),
            stranger(zmq.DEALER, one.me.router_port, member_keys(SECRET)) as client,
        ):
            ports = [*free_ports(1), two.me.publish_port, two.me.router_port]
            sent = [
                replace(m, name=f"x{m.name}", publish_port=ports[m.publish_port], router_port=ports[m.router_port])
                for m in generated
            ]
            sender = Sender(two.me.name, two.me.epoch, 0)
            for record in sent:
                for message in (PingRequest(two.me, 1, record), Members((Claim(record),))):
                    await client.send_multipart(encode(one.config.cluster, sender, message))
            live = {record.name for record in sent if record.status is Status.ALIVE}
            for node in (one, two):
                await until(lambda node=node: live <= {member.name for member, _, _ in node.roster()})
                for record in sent:
                    with suppress(UnansweredError):
                        await node.ask(record.name, b"", 0)
            two.answer_with(lambda _sender, payload: payload)
            assert await one.ask(two.me.name, b"echo", WAIT_S) == b"echo"

    asyncio.run(scene())


@given(mistyped)
def test_config_refuses_an_address_that_zeromq_refuses(address: str) -> None:
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket, pytest.raises(zmq.ZMQError):
        socket.connect(endpoint(address, *free_ports(1)))
    with pytest.raises(ConfigError, match="advertise_address"):
        Config("a", advertise_address=address)
