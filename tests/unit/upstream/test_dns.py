"""Slow or unresponsive name servers delay at most one pull."""

import asyncio
import socket

import pytest

from mirror.upstream import dns as names
from mirror.upstream.dns import DnsCache
from tests.support.simulated_time import run


class Servers:
    """Fake name servers. Each scripted response is an address, an error, or waits for `answer`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.address: str | OSError | None = "192.0.2.1"
        self.answer = asyncio.Event()
        self.asked = 0

        async def resolve(host: str, port: int, family: int) -> list[dict[str, object]]:
            self.asked += 1
            if self.address is None:
                await self.answer.wait()
                return [{"host": "192.0.2.2"}]
            if isinstance(self.address, OSError):
                raise self.address
            return [{"host": self.address}]

        monkeypatch.setattr(names, "resolve", resolve)


async def ask(known: DnsCache) -> str:
    (result,) = await known.look_up("registry.test", 443, socket.AF_INET)
    return result["host"]


@pytest.fixture
def forgetful(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "FRESH_S", 0)


def note_waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the timeout of each wait for the name servers from now on."""
    waited: list[float] = []
    wait = asyncio.wait

    async def noted(tasks: set[asyncio.Task[object]], timeout: float) -> object:
        waited.append(timeout)
        return await wait(tasks, timeout=min(timeout, 0.01))

    monkeypatch.setattr(asyncio, "wait", noted)
    return waited


async def test_fresh_addresses_are_served_from_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, known = Servers(monkeypatch), DnsCache()
    assert [await ask(known) for _ in range(3)] == ["192.0.2.1"] * 3
    assert servers.asked == 1


async def test_a_name_that_does_not_exist_is_not_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, known = Servers(monkeypatch), DnsCache()
    servers.address = OSError("no such name")
    for _ in range(2):
        with pytest.raises(OSError, match="no such name"):
            await ask(known)
    assert servers.asked == 2


@pytest.mark.usefixtures("forgetful")
async def test_unresponsive_name_servers_are_waited_for_once(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, known = Servers(monkeypatch), DnsCache()
    servers.address = None
    waited = note_waits(monkeypatch)
    for _ in range(3):
        with pytest.raises(TimeoutError, match="do not answer"):
            await ask(known)
    assert waited == [names.ANSWER_S_MAX, 0, 0]
    assert servers.asked == 1
    servers.answer.set()
    await asyncio.sleep(0.01)
    assert await ask(known) == "192.0.2.2"


@pytest.mark.usefixtures("forgetful")
async def test_the_last_known_address_is_used_while_name_servers_are_unresponsive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    servers, known = Servers(monkeypatch), DnsCache()
    assert await ask(known) == "192.0.2.1"
    servers.address = None
    waited = note_waits(monkeypatch)
    assert [await ask(known) for _ in range(2)] == ["192.0.2.1"] * 2
    assert waited == [names.ANSWER_S_MAX, 0]
    await known.close()


async def test_the_least_recently_used_names_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, known = Servers(monkeypatch), DnsCache()
    for port in (*range(1, names.NAMES_MAX + 2), 3, 2, 1):
        await known.look_up("registry.test", port, socket.AF_INET)
    assert servers.asked == names.NAMES_MAX + 2


def test_a_slow_name_server_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> str:
        servers = Servers(monkeypatch)
        servers.address = None
        asyncio.get_running_loop().call_later(0.7, servers.answer.set)
        return await ask(DnsCache())

    assert run(main()) == "192.0.2.2"


async def test_a_request_is_not_cancelled_with_the_lookup_of_a_dropped_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "NAMES_MAX", 1)
    servers, known = Servers(monkeypatch), DnsCache()
    servers.address = None
    waiting = asyncio.create_task(ask(known))
    while not servers.asked:
        await asyncio.sleep(0)
    servers.address = "192.0.2.1"
    await known.look_up("other.test", 443, socket.AF_INET)
    (result,) = await asyncio.gather(waiting, return_exceptions=True)
    assert isinstance(result, OSError)
