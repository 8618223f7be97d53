"""A channel handles the calls that aiozmq makes."""

import asyncio

import pytest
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


@pytest.mark.parametrize("iterations", range(4))
async def test_a_cancelled_open_logs_no_error_and_the_socket_closes(iterations, caplog) -> None:
    with zmq.Context() as context, context.socket(zmq.SUB) as socket:
        channel = Channel(socket, set())
        loop = asyncio.get_running_loop()

        def cancel(after: int) -> None:
            loop.call_soon(cancel, after - 1) if after else opening.cancel()

        loop.call_soon(cancel, iterations)
        opening = asyncio.create_task(channel.open())
        await asyncio.wait([opening])
        channel.close()
        await channel.closed.wait()
        assert socket.closed
    assert not caplog.records
