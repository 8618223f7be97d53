"""Resolving host names, including when no DNS server responds."""

import asyncio
import socket
import threading
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from gossip.network import resolver
from gossip.network.resolver import Resolver
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator


class SilentServer:
    """Stands in for `getaddrinfo`, and hangs until `answers` is set. `threads` has the thread of each call."""

    def __init__(self) -> None:
        self.answers = threading.Event()
        self.threads: list[threading.Thread] = []

    def __call__(self, *_: object, **__: object) -> list[object]:
        self.threads.append(threading.current_thread())
        self.answers.wait(60)  # only ends a test that fails
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", 0))]


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[SilentServer]:
    server = SilentServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    yield server
    server.answers.set()


async def test_a_name_and_an_address_are_looked_up() -> None:
    names = Resolver()
    assert "127.0.0.1" in await names.look_up("localhost")
    assert await names.look_up("::1") == ["::1"]


async def test_an_unknown_name_raises_oserror(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "unknown")))
    with pytest.raises(OSError, match="unknown"):
        await Resolver().look_up("seeds.example")


@pytest.mark.parametrize("host", ["a..b", "x" * 64 + ".example"])
async def test_a_malformed_name_raises_oserror(host: str) -> None:
    with pytest.raises(OSError, match="is not a host name"):
        await Resolver().look_up(host)


async def test_a_look_up_that_hangs_takes_one_thread_however_often_it_is_tried(
    server: SilentServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = Resolver()
    with monkeypatch.context() as patch:
        patch.setattr(resolver, "LOOK_UP_S_MAX", 0.01)
        for _ in range(5):
            with pytest.raises(TimeoutError):
                await names.look_up("seeds.example")
    assert await names.look_up("10.0.0.9") == ["10.0.0.9"]
    server.answers.set()
    assert await names.look_up("seeds.example") == ["10.0.0.1"]
    assert len(server.threads) == 2


async def test_look_ups_that_waited_together_still_run_one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[asyncio.Future[list[str]]] = []
    monkeypatch.setattr(resolver, "_resolve_in_thread", lambda _host, _loop, future: started.append(future))
    monkeypatch.setattr(resolver, "threading", Mock(Thread=lambda target, args, **_: Mock(start=lambda: target(*args))))
    names = Resolver()
    look_ups = asyncio.gather(*(names.look_up("seeds.example") for _ in range(3)))
    for number in range(3):
        await until(lambda: any(not each.done() for each in started))
        assert len(started) == number + 1
        started[number].set_result(["10.0.0.1"])
    assert await look_ups == [["10.0.0.1"]] * 3


def test_a_hanging_lookup_does_not_delay_closing_the_event_loop(
    server: SilentServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask() -> None:
        with pytest.raises(TimeoutError):
            await Resolver().look_up("seeds.example")
        await until(lambda: bool(server.threads))

    monkeypatch.setattr(resolver, "LOOK_UP_S_MAX", 0.01)
    asyncio.run(ask())
    [thread] = server.threads
    assert thread.is_alive()
    assert thread.daemon
