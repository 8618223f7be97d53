"""The metrics that requests on real sockets produce, and the bounds on their labels."""

import random
import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import aiohttp
import pytest
from starlette.middleware import Middleware

from mirror.admin.doctor.facts import PROBE_REGISTRY
from mirror.core.content.source import Content, MemoryBody, Request
from mirror.core.content.trace import MISSES, STEPS_MAX, RequestTrace, Step, StepKind
from mirror.core.disk import DiskGuard
from mirror.core.errors import NotFoundError, RefusedError, SourceError, UnavailableError
from mirror.core.observability.metrics import REGISTRIES_MAX, Metrics
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, OCTET_STREAM, Descriptor, Digest
from mirror.core.registry_state import RegistryState
from mirror.p2p.peers.headers import ID_HEADER
from mirror.p2p.peers.upload_slots import Uploads, UploadSlots
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from mirror.upstream.health import RegistryHealth
from tests.support.herds import slot_dependencies
from tests.support.serving import serving

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

    from mirror.core.content.chunks import Chunk

DATA = random.Random(3).randbytes(2_000_000)
DIGEST = Digest.of(DATA)


@dataclass
class FakeSource:
    """A source that serves `DATA` with a chosen origin, or fails."""

    origin: str = "peer"
    zone: str = ""
    failure: SourceError | None = None
    media_type: str = OCTET_STREAM
    seen: list[Request] = field(default_factory=list)

    async def resolve(self, request: Request) -> Descriptor:
        return Descriptor(OCTET_STREAM, DIGEST, len(DATA))

    async def open(self, request: Request) -> Content:
        self.seen.append(request)
        request.trace.note(StepKind.ABSENT, "store")
        if self.failure:
            raise self.failure
        descriptor = Descriptor(self.media_type, DIGEST, len(DATA))
        return Content(descriptor, range(len(DATA)), MemoryBody(DATA), self.origin, "node-b", zone=self.zone)


def path(registry: str = "registry.test") -> str:
    return f"/v2/lib/app/blobs/{DIGEST}?ns={registry}"


def samples(metrics: Metrics, name: str) -> dict[tuple[str, ...], float]:
    """The samples of one name, by their labels' values in the order of their names."""
    return {
        tuple(value for _, value in sorted(sample.labels.items())): sample.value
        for family in metrics.registry.collect()
        for sample in family.samples
        if sample.name == name and sample.value
    }


async def fetch(source: FakeSource, metrics: Metrics, *paths: str, headers: dict[str, str] | None = None) -> None:
    """Request each path from a client listener."""
    async with serving(create_registry(source, metrics.listener("client"))) as url, aiohttp.ClientSession() as session:
        for each in paths:
            async with session.get(url + each, headers=headers) as response:
                await response.read()


async def test_a_pull_is_counted_by_source_registry_and_zone() -> None:
    metrics = Metrics("zone-a")
    await fetch(FakeSource(zone="zone-b"), metrics, path())
    assert samples(metrics, "skvaller_requests_total") == {("client", "registry.test", "peer", "2xx"): 1}
    assert samples(metrics, "skvaller_content_bytes_total") == {("client", "registry.test", "peer"): len(DATA)}
    assert samples(metrics, "skvaller_first_byte_seconds_count") == {("peer", "other"): 1}
    assert samples(metrics, "skvaller_throughput_bytes_per_second_count") == {("peer", "other"): 1}
    assert samples(metrics, "skvaller_misses_total") == {("absent", "store"): 1}


async def test_a_fallback_to_the_registry_is_counted_as_aside_and_a_refusal_is_not() -> None:
    metrics = Metrics()
    for failure in (NotFoundError("no"), UnavailableError("down"), RefusedError(401)):
        await fetch(FakeSource(failure=failure), metrics, path())
    assert samples(metrics, "skvaller_requests_total") == {
        ("client", "registry.test", "aside", "4xx"): 1,
        ("client", "registry.test", "aside", "5xx"): 1,
        ("client", "registry.test", "none", "4xx"): 1,
    }


@pytest.mark.slow
async def test_the_number_of_registry_labels_is_limited() -> None:
    metrics = Metrics()
    await fetch(FakeSource(), metrics, *(path(f"r{number}.test") for number in range(REGISTRIES_MAX + 3)))
    counted = samples(metrics, "skvaller_content_bytes_total")
    assert len(counted) == REGISTRIES_MAX + 1
    assert counted["client", "other", "peer"] == 3 * len(DATA)


async def test_every_step_is_counted_even_if_the_trace_is_full() -> None:
    metrics = Metrics()
    trace = RequestTrace.of(None, metrics.listener("client").noted)
    for _ in range(STEPS_MAX + 5):
        trace.note(StepKind.RESUMED, "peer", "node-b")
    for what in StepKind:
        trace.note(what, "upstream")
    assert len(trace.steps) == STEPS_MAX
    assert samples(metrics, "skvaller_resumes_total") == {("peer",): STEPS_MAX + 5, ("upstream",): 1}
    assert samples(metrics, "skvaller_hedges_total") == samples(metrics, "skvaller_stalls_total") == {(): 1}
    assert sum(samples(metrics, "skvaller_misses_total").values()) == len(MISSES)
    assert samples(metrics, "skvaller_herd_total") == {("led",): 1, ("followed",): 1, ("escaped",): 1}


@pytest.mark.parametrize("what", StepKind)
def test_every_kind_of_step_has_a_message(what: StepKind) -> None:
    assert all(str(Step(what, source)) for source in ("store", "peer", "upstream"))


def test_a_steps_message_depends_on_its_source() -> None:
    assert str(Step(StepKind.STALE, "peer", "node-b")) == "node-b lacks it or may not share it"
    assert str(Step(StepKind.ABSENT, "store")) == "not in the store"
    assert str(Step(StepKind.LED, "peer")) == "this node led its zone"
    assert str(Step(StepKind.LED, "upstream")) == "this node fetched it for others"


@pytest.mark.slow
@pytest.mark.parametrize("header", ["a b", "x" * 65, "ä", '"', "a,b"])
async def test_an_id_that_is_not_short_and_plain_is_replaced(header: str) -> None:
    source = FakeSource()
    await fetch(source, Metrics(), path(), headers={ID_HEADER: header})
    assert source.seen[0].trace.id != header
    assert len(source.seen[0].trace.id) == 16


async def test_an_id_that_came_with_the_request_is_kept() -> None:
    source = FakeSource()
    await fetch(source, Metrics(), path(), headers={ID_HEADER: "pull-7"})
    assert source.seen[0].trace.id == "pull-7"


class CheckingBody:
    """A body that checks the upload gauge while it is being sent."""

    def __init__(self, metrics: Metrics) -> None:
        self.metrics = metrics

    async def aclose(self) -> None:
        return

    async def chunks(self) -> AsyncGenerator[Chunk]:
        assert samples(self.metrics, "skvaller_uploads") == {(): 1}
        yield DATA


class Uploading(FakeSource):
    body: CheckingBody

    async def open(self, request: Request) -> Content:
        content = await super().open(request)
        content.body = self.body
        return content


async def test_the_upload_gauge_counts_a_slot_only_while_it_is_in_use() -> None:
    metrics, source = Metrics(), Uploading()
    source.body = CheckingBody(metrics)
    slots = Middleware(
        UploadSlots,
        observer=metrics.listener("peer"),
        slots=2,
        uploads=Uploads(),
        dependencies=slot_dependencies(),
    )
    app = create_registry(source, metrics.listener("peer"), [slots])
    async with serving(app) as url, aiohttp.ClientSession() as session, session.get(url + path()) as response:
        assert await response.read() == DATA
    assert samples(metrics, "skvaller_uploads") == {}


@pytest.mark.slow
async def test_bytes_are_counted_while_a_large_object_is_being_sent(tmp_path: Path) -> None:
    metrics, size = Metrics(), 64 * 1024 * 1024
    (tmp_path / "blobs" / "sha256").mkdir(parents=True)
    (tmp_path / "blobs" / "sha256" / DIGEST.hex).write_bytes(bytes(size))  # the client verifies it, not the store
    source = OciLayout(tmp_path, sys.maxsize, guard=DiskGuard())
    app = create_registry(source, metrics.listener("client"))
    async with serving(app) as url, aiohttp.ClientSession() as session, session.get(url + path()) as response:
        await response.content.readexactly(size // 4)
        before = metrics.client_bytes()["store"]
        assert size // 4 <= before < size
        assert samples(metrics, "skvaller_content_bytes_total") == {("client", "registry.test", "store"): before}
        assert len(await response.read()) == size - size // 4
    assert metrics.client_bytes() == {"store": size}


async def test_a_prefetch_and_its_pull_in_ranges_count_once_and_the_next_pull_counts(tmp_path: Path) -> None:
    (tmp_path / "blobs" / "sha256").mkdir(parents=True)
    (tmp_path / "blobs" / "sha256" / DIGEST.hex).write_bytes(DATA)
    metrics, store = Metrics(), OciLayout(tmp_path, sys.maxsize, guard=DiskGuard())
    for headers in ({"User-Agent": OWN_CLIENT}, {"Range": "bytes=0-999"}, {"Range": "bytes=1000-"}):
        await fetch(store, metrics, path(), headers=headers)
        assert metrics.totals().served_bytes == len(DATA)
    await fetch(store, metrics, path())
    assert metrics.totals().served_bytes == 2 * len(DATA)


async def test_the_doctors_test_pull_is_no_error() -> None:
    metrics = Metrics()
    await fetch(FakeSource(failure=UnavailableError("down")), metrics, path(PROBE_REGISTRY), path())
    assert metrics.totals().errors == 1


def test_the_states_of_many_registries_are_few_series_without_duplicates() -> None:
    metrics, condition = Metrics(), RegistryHealth(lambda: 0)
    metrics.watch_registries(condition.states)
    for name in (PROBE_REGISTRY, *(f"r{number}.test" for number in range(REGISTRIES_MAX + 3))):
        condition.report(name, RegistryState.DOWN, "no such host")
    assert metrics.render().count(b"\nskvaller_registry_state{") == REGISTRIES_MAX + 1
    assert PROBE_REGISTRY.encode() not in metrics.render()


async def test_an_index_and_its_manifest_are_one_pull() -> None:
    metrics, manifest = Metrics(), path().replace("/blobs/", "/manifests/")
    await fetch(FakeSource(media_type=OCI_INDEX), metrics, manifest)
    await fetch(FakeSource(media_type=OCI_MANIFEST), metrics, manifest)
    await fetch(FakeSource(), metrics, path())
    assert metrics.client_pulls() == {"peer": 1}
