"""A channel handles the calls that aiozmq or its replacement makes."""

from __future__ import annotations

import asyncio

import zmq

from gossip.network.channel import Channel


class Transport:
    """The part of a transport that a channel needs to receive."""

    paused = False

    def pause_reading(self) -> None:
        assert not self.paused
        self.paused = True

    def resume_reading(self) -> None:
        assert self.paused
        self.paused = False


async def test_messages_that_come_before_the_connection_is_made_are_handled_in_order() -> None:
    received: list[list[bytes]] = []
    with zmq.Context() as context, context.socket(zmq.SUB) as socket:
        channel = Channel(socket, set(), received.append)
        asyncio.get_running_loop().call_soon(channel.connection_made, Transport())
        channel.msg_received([b"one"])
        await asyncio.sleep(0.01)
        channel.msg_received([b"two"])
        await asyncio.sleep(0.01)
    assert received == [[b"one"], [b"two"]]
