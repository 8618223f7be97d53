"""The journal records each response, and writes a log line for it."""

import asyncio
import json
import logging
import re
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import aiohttp
import pytest

from mirror.core.content.trace import Step, StepKind
from mirror.core.observability import journal as journal_module
from mirror.core.observability.entry import Entry
from mirror.core.observability.journal import Journal
from mirror.core.observability.logs import WARNINGS_MAX, WINDOW_S, JsonFormatter, RateLimit
from mirror.core.observability.metrics import Metrics
from mirror.core.observability.pulls import PullTracker
from mirror.p2p.peers.headers import ID_HEADER, READER_HEADER
from mirror.pull.oci_api.endpoints import create_registry
from tests.support.manual_clock import Clock
from tests.support.peer_object import DATA, DIGEST, PeerSource
from tests.support.serving import serving
from tests.waiting import HANG_S

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from mirror.core.content.chunks import Chunk
    from mirror.core.content.source import Body


class PausedBody:
    """A body that sends its first bytes, and the rest once `may_end` is set."""

    def __init__(self) -> None:
        self.may_end = asyncio.Event()

    async def aclose(self) -> None:
        return

    async def chunks(self) -> AsyncGenerator[Chunk]:
        yield DATA[:1000]
        await self.may_end.wait()
        yield DATA[1000:]


@asynccontextmanager
async def journalled(listener: str, body: Body | None = None) -> AsyncGenerator[tuple[Journal, aiohttp.ClientSession]]:
    journal = Journal(pulls=PullTracker())
    observer = journal.listener(listener, Metrics().listener(listener))
    source = PeerSource(body, holder="node-c", stale="node-b")
    async with serving(create_registry(source, observer)) as url, aiohttp.ClientSession(url) as session:
        yield journal, session


async def fetch(session: aiohttp.ClientSession, name: str = "lib/app", **headers: str) -> None:
    async with session.get(f"/v2/{name}/blobs/{DIGEST}?ns=registry.test", headers=headers) as response:
        await response.read()


async def test_a_pull_is_one_entry_and_one_line_with_source_bytes_time_steps_and_id(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "mirror.journal")
    began = time.monotonic()
    async with journalled("client") as (journal, session):
        await fetch(session, **{ID_HEADER: "pull-7"})
    (entry,) = journal.recent()
    assert (entry.source, entry.holder, entry.bytes, entry.size, entry.status) == ("peer", "node-c", 3000, 3000, 200)
    assert entry.steps == ("not in the store", "node-b lacks it or may not share it")
    assert entry.complete
    assert 0 <= entry.seconds <= entry.duration_s <= time.monotonic() - began
    (line,) = caplog.messages
    expected = (
        rf"registry.test/lib/app blob {str(DIGEST)[:19]}: 3.0 kB from node-c in \d+\.\d\d s.* "
        r"\(node-b lacks it or may not share it\)"
    )
    assert re.fullmatch(rf"{expected} \[pull-7\]", line)
    (record,) = caplog.records
    written = json.loads(JsonFormatter().format(record))
    assert written["message"] == line
    assert (written["id"], written["bytes"], written["source"], written["level"]) == ("pull-7", 3000, "peer", "info")
    assert (written["digest"], written["steps"]) == (str(DIGEST), list(entry.steps))


async def test_an_upload_is_logged_with_the_peers_name_and_is_not_the_runtimes_last_response(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "mirror.journal")
    async with journalled("peer") as (journal, session):
        await fetch(session, **{READER_HEADER: "node%20z"})
        await fetch(session, **{READER_HEADER: "x%0AERROR"})
    assert [entry.reader for entry in journal.recent()] == ["", "node z"], "a name never begins another line"
    assert "3.0 kB sent to node z while downloading from node-c" in caplog.messages[0]
    assert journal.last("registry.test", f"lib/app/blobs/{DIGEST}") is None


async def test_only_a_pull_by_tag_is_recorded_with_a_tag(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "mirror.journal")
    containerd, podman = [("HEAD", "v1"), ("GET", DIGEST)], [("GET", "v2")]
    already_here, by_digest = [("HEAD", "v3")], [("HEAD", DIGEST), ("GET", DIGEST)]
    async with journalled("client") as (journal, session):
        for method, reference in (*containerd, *podman, *already_here, *by_digest):
            async with session.request(method, f"/v2/app/manifests/{reference}?ns=registry.test") as response:
                await response.read()
    assert [entry.tag for entry in reversed(journal.recent())] == ["v1", "v2", ""]
    assert caplog.messages[0].startswith(f"registry.test/app:v1 resolved to {DIGEST}")


async def test_a_response_is_listed_while_it_is_in_progress() -> None:
    body = PausedBody()
    async with journalled("client", body) as (journal, session), asyncio.timeout(HANG_S):
        fetching = asyncio.create_task(fetch(session))
        while [entry.bytes for entry in journal.running()] != [1000]:
            await asyncio.sleep(0.01)
        assert journal.recent() == []
        body.may_end.set()
        await fetching
        while list(journal.running()):
            await asyncio.sleep(0.01)
        assert [entry.bytes for entry in journal.recent()] == [3000]


async def test_the_journal_drops_its_oldest_entries_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_module, "ENTRIES_MAX", 2)
    async with journalled("client") as (journal, session):
        for name in ("a", "b", "c"):
            await fetch(session, name)
    assert journal.last("registry.test", f"a/blobs/{DIGEST}") is None
    assert journal.last("registry.test", f"c/blobs/{DIGEST}") is not None
    assert [entry.repository for entry in journal.recent(after=1)] == ["registry.test/c", "registry.test/b"]
    assert len(journal.recent(limit=1)) == 1


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"source": "store"}, "8.0 MB from the local store in 2.00 s, 4.0 MB/s"),
        (
            {"source": "upstream", "steps": (str(Step(StepKind.LED, "upstream")),)},
            "8.0 MB from the registry in 2.00 s, 4.0 MB/s",
        ),
        (
            {"source": "peer_in_flight", "holder": "n2", "steps": (str(Step(StepKind.FOLLOWED, "peer", "n2")),)},
            "8.0 MB from n2 (itself still downloading) in 2.00 s, 4.0 MB/s",
        ),
        ({"source": "store", "face": "peer", "reader": "n3"}, "8.0 MB sent to n3 in 2.00 s, 4.0 MB/s"),
        (
            {"source": "in_flight", "holder": "n2", "face": "peer", "reader": "n3"},
            "8.0 MB sent to n3 while downloading from n2 in 2.00 s, 4.0 MB/s",
        ),
        (
            {"source": "peer", "holder": "n2", "bytes": 900, "seconds": 1.5, "complete": False},
            "900 B from n2 in 2.00 s, first byte after 1.5 s, interrupted",
        ),
    ],
)
def test_a_log_line_says_how_much_went_from_where_to_where_and_how_fast(changes: dict[str, object], text: str) -> None:
    layer = Entry(0.0, "GET", 200, 0.1, id="7", repository="r.test/app", kind="blobs", reference=str(DIGEST))
    layer = replace(layer, digest=str(DIGEST), bytes=8_000_000, duration_s=2.0, complete=True)
    assert str(replace(layer, **changes)) == f"r.test/app blob {str(DIGEST)[:19]}: {text} [7]"


def test_repeated_warnings_are_rate_limited_and_the_dropped_ones_counted() -> None:
    clock = Clock(0.0)
    limit = RateLimit(clock)

    def written(text: str, level: int = logging.WARNING) -> str | None:
        record = logging.LogRecord("mirror", level, "", 0, text, ("x",), None)
        return record.getMessage() if limit.filter(record) else None

    assert [written("peer %s fails") for _ in range(WARNINGS_MAX + 3)].count(None) == 3
    assert written("disk %s is full") == "disk x is full"
    assert all(written("pull %s", logging.INFO) for _ in range(3 * WARNINGS_MAX))
    clock.now = WINDOW_S
    assert written("peer %s fails") == "peer x fails (3 more like this were left out)"
    assert written("peer %s fails") == "peer x fails"
