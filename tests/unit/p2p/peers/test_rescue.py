"""If the registry fails or is silent, the holders are asked again, but only while the pull has no other way."""

import asyncio
import gc
import logging
import random
import weakref
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.source import FirstOf, Request, read_all
from mirror.core.errors import NotFoundError, OverQuotaError, RefusedError, SourceError, UnavailableError
from mirror.core.oci import Digest, Kind, Repository
from mirror.p2p.cluster.members import Holder, Target
from mirror.p2p.cluster.rendezvous import LiveMember, Roster
from mirror.p2p.coordination import Claims, Herd
from mirror.p2p.coordination.messages import Closed, Given, Lead, Small, write
from mirror.p2p.peers import rescue
from mirror.p2p.peers.health import FAILURES_IN_A_ROW, TIMING, Health, Timing
from mirror.p2p.peers.ranking import PeerRanking
from tests.support.fakes import FakeRegistry, herd_of
from tests.support.herds import ME, Listed, pace_of, paths_of, peers_of, rescue_of
from tests.support.ports import free_port
from tests.support.serving import answering, scripted
from tests.waiting import HANG_S, until

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from mirror.p2p.peers.source import Peers

DATA = b"0123456789" * 10
REQUEST = DownloadRequest(Repository("registry.test", "lib/app"), Kind.BLOB, Digest.of(DATA))
GOOD = answering("200 OK", [f"Content-Length: {len(DATA)}"], DATA)
HEAD = answering("200 OK", [f"Content-Length: {len(DATA)}"])


@pytest.fixture
async def scene(monkeypatch):
    """The only holder has missed a request and a probe. It answers once `has_time` is set."""
    monkeypatch.setattr(rescue, "WAIT_S", 10 * HANG_S)
    scene = SimpleNamespace(has_time=asyncio.Event(), runtime_reaches=False)

    async def late(heard, writer):
        await scene.has_time.wait()
        body = b"" if heard.line.startswith("HEAD") else DATA
        await answering("200 OK", [f"Content-Length: {len(DATA)}"], body)(heard, writer)

    async def can_fall_back(_repository, _error):
        return scene.runtime_reaches

    health = Health(Timing(reprobe_s_max=1.0, busy_s=10 * HANG_S))
    ranking = PeerRanking("", random.Random(1), asyncio.get_running_loop().time, health)
    async with scripted(late) as server:
        scene.index = Listed([Holder(Target("peer", "1.1"), server.url, "")])
        scene.registry = FakeRegistry(failure=UnavailableError("away"))
        scene.requests = lambda: sum("/blobs/" in each.line for each in server.heard) - 1
        async with peers_of(scene.index, ranking) as scene.peers:
            scene.source = rescue_of(scene.registry, scene.peers, can_fall_back=can_fall_back)
            with pytest.raises(UnavailableError):
                await scene.peers.open(REQUEST)
            await until(lambda: scene.peers.paths.is_busy("peer"))
            yield scene


def herd_with(scene, verdict) -> Herd:
    async def ask(*_):
        return write(verdict)

    claims = Claims(
        SimpleNamespace(ask=ask), SimpleNamespace(roster=lambda: Roster(LiveMember(ME.name, ""), ())), paths_of()
    )
    pace = pace_of(lambda *_: 0.0, asyncio.get_running_loop().time, scene.peers.paths.health)
    return herd_of(scene.peers, scene.source, scene.index, claims, pace)


async def start(scene, opening):
    task = asyncio.create_task(asyncio.wait_for(opening, HANG_S))
    await until(lambda: scene.requests() or task.done())
    return task


@pytest.mark.slow
@pytest.mark.parametrize("failure", [UnavailableError("away"), OverQuotaError("enough", 60.0), RefusedError(404)])
async def test_a_busy_holder_serves_what_the_registry_does_not(scene, failure):
    scene.registry.failure = failure
    opening = await start(scene, scene.source.open(REQUEST))
    scene.has_time.set()
    assert await read_all((await opening).body, 1000) == DATA


@pytest.mark.slow
async def test_one_request_outlasts_failed_probes_and_causes_no_warning(scene, caplog):
    resolving = await start(scene, scene.source.resolve(REQUEST))
    await until(lambda: scene.peers.paths.is_dead("peer"))
    scene.has_time.set()
    assert ((await resolving).size, scene.requests()) == (len(DATA), 1)
    records = [*caplog.get_records("setup"), *caplog.records]
    assert not [each for each in records if each.name == "mirror.peers" and each.levelno >= logging.WARNING]


@pytest.mark.slow
async def test_a_runtime_that_reaches_the_registry_is_not_kept_waiting(scene):
    scene.runtime_reaches = True
    with pytest.raises(UnavailableError, match="away"):
        await asyncio.wait_for(scene.source.open(REQUEST), HANG_S)


@pytest.mark.slow
@pytest.mark.parametrize("failure", [NotFoundError("the agent cannot use the cache"), RefusedError(401)])
async def test_an_error_that_the_runtime_can_handle_is_passed_on_at_once(scene, failure):
    scene.registry.failure = failure
    with pytest.raises(type(failure)):
        await asyncio.wait_for(scene.source.open(REQUEST), HANG_S)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["gossip drops it", "its port closes"])
async def test_the_wait_ends_when_the_holder_is_gone(scene, how, caplog):
    opening = await start(scene, scene.source.open(REQUEST))
    closed = replace(scene.index.everything[0], url=f"http://127.0.0.1:{free_port()}")
    scene.index.everything = [closed] if how == "its port closes" else []
    with pytest.raises(UnavailableError, match="away"):
        await opening
    assert ("cannot be reached" in caplog.text) == (how == "its port closes")


@pytest.mark.slow
async def test_podman_waits_for_the_holder_because_it_cannot_fall_back_for_a_layer(scene):
    scene.runtime_reaches = True
    opening = await start(scene, scene.source.open(replace(REQUEST, all_or_nothing=True)))
    await asyncio.sleep(1.5 * TIMING.late_s_max)
    scene.has_time.set()
    assert await read_all((await opening).body, 1000) == DATA


@pytest.mark.slow
async def test_a_leader_whose_rescue_has_failed_does_not_start_another(scene):
    scene.runtime_reaches = True
    with pytest.raises(UnavailableError, match="away"):
        await herd_with(scene, Lead()).open(replace(REQUEST, missed={"peer"}))
    assert scene.requests() == 1


@pytest.mark.slow
async def test_the_wait_ends_when_the_registry_answers_a_retry(scene):
    scene.registry.failure = UnavailableError("500", 0.05)
    opening = await start(scene, scene.source.open(REQUEST))
    scene.registry.failure = RefusedError(401)
    with pytest.raises(RefusedError):
        await opening


@pytest.mark.slow
async def test_a_node_that_must_not_ask_the_registry_waits_for_the_holder_too(scene):
    opening = await start(scene, herd_with(scene, Closed(60.0, registry=True)).open(REQUEST))
    scene.has_time.set()
    assert await read_all((await opening).body, 1000) == DATA


@pytest.mark.slow
@pytest.mark.parametrize(("verdict", "requests"), [(Lead(), 1), (Given(Small("text/plain", DATA)), 0)])
async def test_only_the_leader_asks_a_holder_that_was_just_busy(scene, verdict, requests):
    scene.registry.failure = RefusedError(401)  # it must not be asked
    scene.has_time.set()
    await until(lambda: scene.peers.paths.is_open("peer"))
    content = await herd_with(scene, verdict).open(replace(REQUEST, missed=set()))
    assert (await read_all(content.body, 1000), scene.requests()) == (DATA, requests)


@pytest.mark.slow
async def test_a_leader_does_not_wait_again_for_the_holder_that_has_just_failed_its_request(scene):
    scene.registry.failure = RefusedError(401)
    scene.has_time.set()
    await until(lambda: scene.peers.paths.is_open("peer"))
    with pytest.raises(RefusedError):
        await herd_with(scene, Lead()).open(replace(REQUEST, missed={"peer"}))
    assert scene.requests() == 0


def test_a_peer_that_never_answers_stops_counting_as_busy():
    health = Health()
    for now in (0.0, TIMING.busy_s - 1):
        health.probe_failed("peer", "late", now, is_busy=True)
        assert health.is_busy("peer", now)
    assert not health.is_busy("peer", TIMING.busy_s)


@asynccontextmanager
async def holder_with_late_bodies(*paths):
    """Yield a node whose only holder sends each head at once, and holds back the bodies for these `paths`."""
    scene = SimpleNamespace(has_read=asyncio.Event(), registry=FakeRegistry(failure=UnavailableError("away")))

    async def answer(heard, writer):
        writer.write(f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len(DATA)}\r\n\r\n".encode())
        if any(each in heard.line for each in paths):
            await scene.has_read.wait()
        writer.write(DATA)

    async def can_fall_back(_repository, _error):
        return False

    health = Health(Timing(first_bytes_s=0.2, late_s_min=HANG_S, late_s_max=HANG_S, busy_s=10 * HANG_S))
    ranking = PeerRanking("", random.Random(1), asyncio.get_running_loop().time, health)
    async with scripted(answer) as server:
        index = Listed([Holder(Target("peer", "1.1"), server.url, "")])
        async with peers_of(index, ranking) as scene.peers:
            scene.source = rescue_of(scene.registry, scene.peers, can_fall_back=can_fall_back)
            yield scene


async def test_a_holder_with_a_slow_disk_serves_what_the_registry_does_not():
    async with holder_with_late_bodies("/blobs/") as scene:
        with pytest.raises(UnavailableError) as failure:
            await scene.peers.open(REQUEST)
        scene.has_read.set()
        assert await read_all((await scene.source.open(REQUEST)).body, 1000) == DATA
    assert "large packets" not in str(failure.value)


async def test_a_holder_whose_large_packets_are_lost_is_down_and_not_busy():
    async with holder_with_late_bodies("/blobs/", "/sample") as scene:
        paths = scene.peers.paths
        with pytest.raises(UnavailableError):
            await scene.peers.open(REQUEST)
        await until(lambda: "large packets" in paths.health.reason("peer"))
        assert not paths.is_open("peer")
        assert not paths.is_busy("peer")


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rescue, "SILENT_S", 0.05)


@asynccontextmanager
async def closed(url: str) -> AsyncGenerator[Peers]:
    """Yield `Peers` whose only holder was found to be unreachable."""
    holder = Holder(Target("peer", "1.1"), f"http://127.0.0.1:{free_port()}", "")
    index = Listed([holder])
    timing = Timing(reprobe_s_min=600.0, late_s_min=30.0, late_s_max=30.0)  # no probe is late enough to be repeated
    ranking = PeerRanking("", random.Random(1), asyncio.get_running_loop().time, Health(timing))
    async with peers_of(index, ranking) as peers:
        with pytest.raises(UnavailableError):
            await peers.open(REQUEST)
        while peers.paths.is_open("peer") or peers.paths._paths["peer"].probe:  # a running probe has the old address
            await asyncio.sleep(0.01)
        index.everything = [Holder(holder.target, url, "")]
        yield peers


async def test_a_recovered_peer_serves_a_blob_when_the_registry_fails() -> None:
    async with scripted(GOOD) as server, closed(server.url) as peers:
        content = await rescue_of(FakeRegistry(failure=UnavailableError("away")), peers, Listed()).open(REQUEST)
        assert (content.origin, await read_all(content.body, 1000)) == ("peer", DATA)


@pytest.mark.parametrize("failure", [OverQuotaError("enough", 7.0), NotFoundError("no such blob")])
async def test_the_registrys_error_is_raised_when_no_peer_can_be_reached(failure: SourceError) -> None:
    async with closed(f"http://127.0.0.1:{free_port()}") as peers:
        with pytest.raises(type(failure)) as raised:
            await rescue_of(FakeRegistry(failure=failure), peers, Listed()).resolve(REQUEST)
        assert raised.value is failure


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize("method", ["open", "resolve"])
@pytest.mark.parametrize("fails_after_s", [0.01, 600.0], ids=["fails", "silent"])
@pytest.mark.parametrize("was", ["down", "distrusted", "unknown"])
async def test_a_holder_that_becomes_usable_during_the_wait_for_the_registry_is_asked(
    was: str, fails_after_s: float, method: str
) -> None:
    async with scripted(GOOD if method == "open" else HEAD) as server, closed(server.url) as peers:
        health, holders = peers.paths.health, peers._index.everything
        if was != "down":
            health.probe_passed("peer")
        if was == "distrusted":
            for number in range(FAILURES_IN_A_ROW):
                health.probe_failed(f"other-{number}", "refused", 0.0)
        if was == "unknown":
            peers._index.everything = []
        source = rescue_of(FakeRegistry(failure=UnavailableError("away"), first_byte_s=fails_after_s), peers, Listed())
        asking = asyncio.create_task(getattr(source, method)(REQUEST))
        await asyncio.sleep(0)  # the request is on its way to the registry
        health.probe_passed("peer")
        peers._index.everything = holders
        answer = await asyncio.wait_for(asking, 20)
        assert (await read_all(answer.body, 1000) == DATA) if method == "open" else (answer.size == len(DATA))


@pytest.mark.usefixtures("short_waits")
async def test_a_holder_whose_probe_ends_after_the_registry_was_asked_is_asked_again() -> None:
    async with scripted(GOOD) as server, closed(server.url) as peers:
        holder = peers._index.everything[0]
        peers._index.everything = [
            replace(holder, target=Target("other", "1.1"), url=f"http://127.0.0.1:{free_port()}")
        ]

        class Silent(FakeRegistry):
            async def open(self, request: Request):
                await until(lambda: peers.paths.health.reason("other"))
                peers._index.everything = [replace(holder, target=Target("other", "1.1"))]
                peers.paths.answered("other")
                await asyncio.Future()

        async with asyncio.timeout(20):
            content = await FirstOf([peers, rescue_of(Silent(), peers, Listed())]).open(REQUEST)
        assert await read_all(content.body, 1000) == DATA


@pytest.mark.usefixtures("short_waits")
async def test_a_late_registry_still_serves_if_the_returned_holder_fails_and_that_holder_is_asked_once() -> None:
    class Late(FakeRegistry):
        async def open(self, request: Request):
            peers.paths.health.probe_passed("peer")
            await until(lambda: server.heard)
            return await super().open(request)

    async with scripted(answering("404 Not Found", ["Content-Length: 0"])) as server, closed(server.url) as peers:
        registry = Late(objects={REQUEST.digest: DATA}, first_byte_s=0.2)
        content = await rescue_of(registry, peers, Listed()).open(REQUEST)
        assert (content.origin, await read_all(content.body, 1000), len(server.heard)) == ("upstream", DATA, 1)


@pytest.mark.parametrize("is_refused", [False, True])
async def test_the_registrys_answer_is_freed_without_the_garbage_collector(is_refused: bool) -> None:
    alive = weakref.WeakSet()

    class Buffer:
        pass

    class Registry:
        async def open(self, request: Request):
            await asyncio.sleep(0.001)
            alive.add(buffer := Buffer())
            if is_refused:
                raise RefusedError(401)
            return buffer

    async with closed(f"http://127.0.0.1:{free_port()}") as peers:
        gc.disable()
        try:
            with suppress(RefusedError):
                await rescue_of(Registry(), peers, Listed()).open(REQUEST)
            await asyncio.sleep(0)
            assert not alive
        finally:
            gc.enable()
