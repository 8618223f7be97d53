"""Connecting to a peer whose packets are lost. The kernel drops each SYN while a listener's queue is full."""

import asyncio
import errno
import socket
from unittest.mock import Mock, patch

import pytest

from mirror.p2p.peers.connection import UnreachableError, open_socket
from mirror.p2p.peers.health import TIMING
from tests.support.serving import HOST

BEFORE_THE_KERNELS_RETRY_S = 0.7


@pytest.fixture
def full_listener():
    with socket.create_server((HOST, 0), backlog=0) as listener, socket.create_connection(listener.getsockname()):
        yield listener


@pytest.fixture
def still_open(full_listener, monkeypatch):
    """Returns the TCP sockets that were created since, and not closed."""
    created = []

    class Recorded(socket.socket):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            created.append(self)

    monkeypatch.setattr(socket, "socket", Recorded)
    return lambda: [each for each in created if each.family == socket.AF_INET and each.fileno() >= 0]


async def start_connecting(listener, within_s=BEFORE_THE_KERNELS_RETRY_S):
    connecting = asyncio.create_task(open_socket(("http", *listener.getsockname()), within_s))
    await asyncio.sleep(0)
    assert not connecting.done()
    return connecting


@pytest.mark.parametrize("within_s", [TIMING.late_s_min, BEFORE_THE_KERNELS_RETRY_S], ids=["probe", "request"])
async def test_one_lost_packet_does_not_make_a_peer_unreachable(full_listener, still_open, within_s):
    connecting = await start_connecting(full_listener, within_s)
    full_listener.accept()[0].close()
    with await connecting as connection:
        assert connection.getpeername() == full_listener.getsockname()
        assert still_open() == [connection]


async def test_a_silent_peer_is_unreachable_and_leaves_no_socket(full_listener, still_open):
    with pytest.raises(UnreachableError, match=r"within 0\.7 s"):
        await (await start_connecting(full_listener))
    assert not still_open()


async def test_a_refusal_of_a_later_attempt_ends_the_wait(full_listener):
    connecting = await start_connecting(full_listener)
    full_listener.close()
    with pytest.raises(UnreachableError, match="refused"):
        await connecting


async def test_a_cancelled_wait_leaves_no_socket(full_listener, still_open):
    connecting = await start_connecting(full_listener)
    connecting.cancel()
    await asyncio.wait([connecting])
    assert not still_open()


async def test_the_first_attempt_goes_on_if_no_descriptor_is_left_for_another(full_listener):
    connecting = await start_connecting(full_listener, 10)
    full_listener.accept()[0].close()
    with patch("socket.socket", Mock(side_effect=OSError(errno.EMFILE, "no descriptor"))), await connecting as first:
        assert first.getpeername() == full_listener.getsockname()
