"""The views of the local API, and the commands that print them."""

import asyncio
import json
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from gossip import Config, Node
from mirror.admin.api import events as events_module
from mirror.admin.api.events import EventStream
from mirror.admin.api.known_objects import KnownObjects
from mirror.admin.api.routes import PREFIX, create_local_api
from mirror.admin.api.search import Search
from mirror.admin.api.views import Views
from mirror.commands.status import status_lines
from mirror.config.settings.settings import load
from mirror.core.disk import DiskGuard
from mirror.core.observability.journal import Journal
from mirror.core.observability.metrics import Metrics
from mirror.core.observability.pulls import PullTracker
from mirror.core.oci import Digest
from mirror.p2p.cluster.index import Cluster
from mirror.p2p.cluster.keys import content_key, group_of
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from tests.support.peer_object import DATA, DIGEST, PeerSource
from tests.support.ports import free_port
from tests.support.running_images import Scene
from tests.support.serving import HOST, serving
from tests.support.transfers import spool_in, transfers_of
from tests.unit.admin.api.views import NGINX, hold, run
from tests.waiting import HANG_S


@dataclass
class RunningApi:
    """A running local API, with the node and the metrics behind it."""

    url: str
    node: Node
    metrics: Metrics
    stopping: bool = False

    async def ask(self, question: str, status: int = 200) -> Any:
        async with aiohttp.ClientSession() as session, session.get(f"{self.url}{PREFIX}/{question}") as response:
            assert response.status == status
            return await response.json()

    async def pull(self) -> None:
        blob = f"{self.url}/v2/library/nginx/blobs/{DIGEST}?ns=docker.io"
        async with aiohttp.ClientSession() as session, session.get(blob) as response:
            assert await response.read() == DATA


@asynccontextmanager
async def shown(tmp_path: Path) -> AsyncGenerator[RunningApi]:
    seeds = "10.0.0.9:29993,https://name:password@seeds.example/list?token=secret"
    flags = {"name": "node-a", "zone": "z1", "layout_dir": str(tmp_path), "seeds": seeds}
    settings = load(flags, {}, None)
    node = Node(Config(name="node-a", zone="z1"), group_of=group_of)
    metrics, journal = Metrics("z1"), Journal(pulls=PullTracker())
    transfers = transfers_of(spool_in(tmp_path, 0), OciLayout(tmp_path, 1000, guard=DiskGuard()))
    views = Views(
        node, Cluster(node), settings, metrics, journal, transfers, lambda: None, time.monotonic(), list, list, dict
    )
    app = create_registry(PeerSource(), journal.listener("client", metrics.listener("client")))
    agent = RunningApi("", node, metrics)
    search = Search(node, Cluster(node), KnownObjects(node, journal, transfers), Scene().coverage.holders, list)
    app.mount(
        PREFIX, create_local_api(views.answers() | {"find": search.answer}, EventStream(views, lambda: agent.stopping))
    )
    async with serving(app) as url:
        agent.url = url
        yield agent


async def test_the_status_counts_bytes_by_source(tmp_path: Path) -> None:
    async with shown(tmp_path) as agent:
        await agent.pull()
        status = await agent.ask("status")
    assert status["client_bytes"] == {"peer": 3000}
    assert status["upstream_bytes"] == 0
    assert status["members"] == {"alive": 1}
    assert status["runtime_answers"] is None, "a layout has no runtime"


async def test_the_status_counts_containers_whose_image_was_present(tmp_path: Path) -> None:
    async with shown(tmp_path) as agent:
        before = await agent.ask("status")
        for was_here in (True, True, False):
            agent.metrics.container_started(was_here)
        after = await agent.ask("status")
    assert not [line for line in status_lines(before) if "containers" in line]
    assert "containers: 3 started on this node, of which 1 waited for an image pull" in status_lines(after)


@pytest.mark.slow
@pytest.mark.parametrize(
    "what",
    [
        "nginx:1.27",
        f"{NGINX}:1.27",
        f"{NGINX}@{DIGEST}",
        str(DIGEST),
        "nginx:1.2",
        "NGINX",
        str(DIGEST).upper(),
        DIGEST.hex,
        DIGEST.hex[:9],
    ],
)
async def test_an_image_is_found_by_its_name_its_digest_or_a_unique_part(tmp_path: Path, what: str) -> None:
    async with shown(tmp_path) as agent:
        hold(agent.node, "1.27")
        found = await agent.ask(f"find?what={what}")
    assert found["digest"] == str(DIGEST)
    assert found["holders"] == [{"name": "node-a", "zone": "z1", "suspect": False}]
    assert found["zones"] == {"z1": 1}


async def test_a_part_of_several_names_lists_them(tmp_path: Path) -> None:
    async with shown(tmp_path) as agent:
        hold(agent.node, "1.27")
        hold(agent.node, "1.28", b"other")
        found = await agent.ask("find?what=ngin")
    assert [(each["name"], each["holders"]) for each in found["images"]] == [(f"{NGINX}:1.27", 1), (f"{NGINX}:1.28", 1)]
    assert found["holders"] == []


@pytest.mark.slow
@pytest.mark.parametrize("question", ["find", "find?what=%20", "find?what=sha256:x", "pulls?after=x", "pulls?limit=-1"])
async def test_an_invalid_query_is_refused_with_a_message(tmp_path: Path, question: str) -> None:
    async with shown(tmp_path) as agent:
        assert (await agent.ask(question, 400))["error"]


async def test_settings_are_shown_with_their_meaning_and_without_secrets(tmp_path: Path) -> None:
    async with shown(tmp_path) as agent:
        settings = {each["name"]: each for each in await agent.ask("settings")}
    assert settings["seeds"]["value"] == ["10.0.0.9:29993", "https://seeds.example/list?..."]
    assert settings["secret_file"]["value"] == "not set"
    assert settings["zone"]["help"]


async def test_the_feed_starts_with_every_view_and_then_sends_only_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events_module, "POLL_INTERVAL_S", 0.05)
    names: list[str] = []
    async with shown(tmp_path) as agent, aiohttp.ClientSession() as session, asyncio.timeout(10):
        async with session.get(f"{agent.url}{PREFIX}/events") as response:
            assert response.headers["Content-Type"].startswith("text/event-stream")
            async for line in response.content:
                if line.startswith(b"event: "):
                    names.append(line.split()[1].decode())
                elif line.startswith(b"data: "):
                    json.loads(line[6:])
                if line.startswith(b"event: pulls") and names.count("pulls") == 1:
                    await agent.pull()
                if names.count("pulls") == 2:
                    agent.stopping = True
    assert names[:3] == ["status", "members", "transfers"]
    assert names[3:].count("members") == 0, "no member changed"


async def test_the_number_of_feed_subscribers_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events_module, "LISTENERS_MAX", 1)
    async with shown(tmp_path) as agent, aiohttp.ClientSession() as session:
        async with session.get(f"{agent.url}{PREFIX}/events") as first:
            await first.content.readline()
            assert (await session.get(f"{agent.url}{PREFIX}/events")).status == 503
        async with asyncio.timeout(HANG_S):
            while (again := await session.get(f"{agent.url}{PREFIX}/events")).status != 200:
                await asyncio.sleep(0.05)
        again.close()
        agent.stopping = True


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "said"),
    [
        (["status"], "saved:      3.0 kB of registry traffic, 100% of what this node pulled through the agent\n"),
        (["members"], "node-a*"),
        (["find", "nginx:1.27"], f"{DIGEST} is on 1 node\n"),
        (["find", "nosuchimage"], "no node is known to have nosuchimage"),
        (["transfers"], "no transfers"),
        (["top"], "3.0 kB from node-b in "),
    ],
)
async def test_commands_print_their_view_as_json_or_as_text_without_colour(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: list[str], said: str
) -> None:
    async with shown(tmp_path) as agent:
        hold(agent.node, "1.27")
        await agent.pull()
        code, out, _ = await run(*command, "--agent", agent.url, capsys=capsys)
        assert code == 0
        assert said in out
        assert "\x1b" not in out
        code, out, _ = await run(*command, "--json", "--agent", agent.url, capsys=capsys)
        json.loads(out)


@pytest.mark.parametrize("command", [["status"], ["members"], ["find", "x"], ["transfers"], ["top"]])
async def test_commands_say_what_to_do_when_no_agent_answers(
    capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    code, _, error = await run(*command, "--agent", f"http://{HOST}:{free_port()}", capsys=capsys)
    assert code == 1
    assert "Is `skvaller serve` running" in error


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
async def test_completion_knows_every_command_and_its_flags(capsys: pytest.CaptureFixture[str], shell: str) -> None:
    code, out, _ = await run("completion", shell, capsys=capsys)
    assert code == 0
    for word in ("transfers", "client-port", "certs-dir"):
        assert word in out


async def test_the_bash_script_completes_commands_and_flags(capsys: pytest.CaptureFixture[str]) -> None:
    _, script, _ = await run("completion", "bash", capsys=capsys)
    for words, expected in ((["skvaller", "memb"], ["members"]), (["skvaller", "find", "--js"], ["--json"])):
        asked = f"COMP_WORDS=({' '.join(words)}); COMP_CWORD={len(words) - 1}; _skvaller; echo ${{COMPREPLY[@]}}"
        process = await asyncio.create_subprocess_exec(
            "bash", "-c", f"{script}\n{asked}", stdout=asyncio.subprocess.PIPE
        )
        out, _ = await process.communicate()
        assert out.decode().split() == expected


async def test_a_short_digest_is_accepted_if_it_is_unique(tmp_path: Path) -> None:
    async with shown(tmp_path) as agent:
        others = [Digest.of(str(number).encode()) for number in range(2000)]
        for each in (*others, DIGEST):
            agent.node.add(content_key(each))
        for length in (12, 13):  # an odd digit is half a byte
            found = await agent.ask(f"find?what={str(DIGEST)[: 7 + length]}")
            assert found["digest"] == str(DIGEST)
        assert "no known digest" in (await agent.ask(f"find?what=sha256:{'0' * 12}", 404))["error"]
        many = next(str(each)[:11] for each in others if sum(str(one)[:11] == str(each)[:11] for one in others) > 1)
        assert "digests begin with" in (await agent.ask(f"find?what={many}", 400))["error"]


async def test_a_short_digest_prefers_objects_that_this_node_served_recently(tmp_path: Path) -> None:
    async with shown(tmp_path) as agent:
        await agent.pull()
        twin = Digest("sha256", DIGEST.hex[:12] + "0" * 52)
        agent.node.add(content_key(twin))
        assert (await agent.ask(f"find?what={str(DIGEST)[:19]}"))["digest"] == str(DIGEST)
