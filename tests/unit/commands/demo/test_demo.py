"""The parts of the demo: its client detects errors, and its claims fail when they are not true."""

import io
import itertools
import json
import os
import signal
import socket
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock, Mock

import pytest
from rich.console import Console

from mirror.commands.demo import scene, story
from mirror.commands.demo.client import Fetched, PullError, TagRefusedError, pull
from mirror.commands.demo.image_builder import build_image
from mirror.commands.demo.scene import (
    IMAGE_BYTES_MAX,
    LAYERS,
    PASSWORD,
    PRIVATE,
    REPOSITORY,
    TAG,
    USER,
    Agent,
    DemoRegistry,
    SceneError,
    build_demo_image,
    build_private_image,
    running_agents,
)
from mirror.commands.demo.story import NODES, Story
from mirror.commands.demo.view import View
from mirror.core.oci import Digest
from mirror.upstream.challenge import basic_header

if TYPE_CHECKING:
    from pathlib import Path


class RecordedProgress:
    """Records the progress of a pull."""

    def __init__(self) -> None:
        self.expected: dict[str, int] = {}
        self.received: dict[str, int] = {}
        self.ended: list[str] = []

    def begin(self, name: str, size: int) -> None:
        self.expected[name] = size
        self.received[name] = 0

    def advance(self, name: str, size: int) -> None:
        self.received[name] += size

    def end(self, fetched: Fetched) -> None:
        self.ended.append(fetched.name)


def build_small_image(layout: Path) -> list[Digest]:
    """An image of two small layers; the digests of the layers."""
    build_image(layout, f"{REPOSITORY}:{TAG}", {"amd64": [[("a", b"one")], [("b", b"two" * 1000)]]})
    (entry,) = json.loads((layout / "index.json").read_bytes())["manifests"]
    manifest = json.loads((layout / "blobs" / "sha256" / entry["digest"].partition(":")[2]).read_bytes())
    return [Digest.parse(layer["digest"]) for layer in manifest["layers"]]


async def test_a_pull_fetches_and_hashes_every_object(tmp_path: Path) -> None:
    layers = build_small_image(tmp_path)
    notes = RecordedProgress()
    async with DemoRegistry(tmp_path) as registry:
        objects = await pull(registry.url, REPOSITORY, TAG, notes)
    assert [fetched.name for fetched in objects] == ["manifest", "config", "layer 1", "layer 2"]
    assert [fetched.digest for fetched in objects[2:]] == layers
    assert all(fetched.right for fetched in objects)
    assert {fetched.server for fetched in objects} == {"store"}
    assert notes.received == notes.expected == {fetched.name: fetched.size for fetched in objects}
    assert sorted(notes.ended) == sorted(notes.expected)
    assert registry.bytes == sum(fetched.size for fetched in objects)
    assert registry.requests == 1 + len(objects), "the tag, and each object"


async def test_a_pull_notices_wrong_bytes(tmp_path: Path) -> None:
    layer = build_small_image(tmp_path)[1]
    async with DemoRegistry(tmp_path) as registry:
        file = tmp_path / "blobs" / "sha256" / layer.hex
        file.write_bytes(bytes(file.stat().st_size))
        objects = await pull(registry.url, REPOSITORY, TAG, RecordedProgress())
    assert [fetched.right for fetched in objects] == [True, True, True, False]


async def test_a_pull_that_misses_an_object_fails(tmp_path: Path) -> None:
    layer = build_small_image(tmp_path)[0]
    async with DemoRegistry(tmp_path) as registry:
        (tmp_path / "blobs" / "sha256" / layer.hex).unlink()
        with pytest.raises(PullError, match="layer 1: the agent answered 404"):
            await pull(registry.url, REPOSITORY, TAG, RecordedProgress())


async def test_the_registry_serves_the_private_image_only_for_the_right_password(tmp_path: Path) -> None:
    build_private_image(tmp_path)
    async with DemoRegistry(tmp_path) as registry:
        for credentials in (None, basic_header(USER, "wrong")):
            with pytest.raises(TagRefusedError, match="401"):
                await pull(registry.url, PRIVATE, TAG, RecordedProgress(), credentials)
        objects = await pull(registry.url, PRIVATE, TAG, RecordedProgress(), basic_header(USER, PASSWORD))
    assert [fetched.right for fetched in objects] == [True] * 3


async def test_a_stopped_registry_refuses_connections(tmp_path: Path) -> None:
    build_small_image(tmp_path)
    async with DemoRegistry(tmp_path) as registry:
        url = registry.url
        await registry.stop()
        with pytest.raises(PullError, match="refused"):
            await pull(url, REPOSITORY, TAG, RecordedProgress())


@pytest.mark.slow
def test_the_demos_image_has_layers_of_about_one_size(tmp_path: Path) -> None:
    size = build_demo_image(tmp_path)
    assert 5_000_000 < size <= IMAGE_BYTES_MAX
    blobs = sorted((file.stat().st_size for file in (tmp_path / "blobs" / "sha256").iterdir()), reverse=True)
    assert len(blobs) == LAYERS + 2
    assert blobs[LAYERS - 1] * 2 > blobs[0]


@pytest.mark.slow
async def test_an_agent_that_cannot_start_is_reported_with_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "node-x-layout").write_text("in the way of the directory")
    monkeypatch.setenv("SKVALLER_STORE", "nonsense that is not meant for the demo")
    with pytest.raises(SceneError, match=r"(?s)node-x ended with 1:\n.*cannot be used as an image layout"):
        async with running_agents(["node-x"], tmp_path, "http://127.0.0.1:1"):
            pass


@pytest.mark.slow
async def test_the_demo_waits_beyond_its_timeout_for_an_agent_that_is_still_starting(tmp_path, monkeypatch):
    wait, said, used_s = Agent.wait_until_started, [], itertools.count(step=0.01)

    async def wait_for_a_paused_agent(agent, _say):
        def resume_at_the_third_report(text):
            said.append(text)
            if len(said) == 3:
                monkeypatch.undo()
                os.kill(agent.pid, signal.SIGCONT)

        os.kill(agent.pid, signal.SIGSTOP)
        await wait(agent, resume_at_the_third_report)

    monkeypatch.setattr(scene, "START_TIMEOUT_S", 0.05)
    monkeypatch.setattr(Agent, "wait_until_started", wait_for_a_paused_agent)
    monkeypatch.setattr(Agent, "_cpu_s", lambda _: next(used_s))
    async with running_agents(["node-x"], tmp_path, "http://127.0.0.1:1") as (agent,):
        assert "node-x is still starting" in said[2]
        assert 0 < agent._cpu_s() < scene.START_CPU_S_MAX


async def test_the_demo_gives_up_on_an_agent_that_neither_answers_nor_uses_cpu(tmp_path, monkeypatch):
    start = Agent.start

    async def start_paused(agent, **arguments):
        await start(agent, **arguments)
        os.kill(agent.pid, signal.SIGSTOP)

    monkeypatch.setattr(Agent, "start", start_paused)
    monkeypatch.setattr(scene, "START_TIMEOUT_S", 0.05)
    monkeypatch.setattr(scene, "STOP_TIMEOUT_S", 0.05)
    with pytest.raises(SceneError, match="node-x hangs at its start"):
        async with running_agents(["node-x"], tmp_path, "http://127.0.0.1:1"):
            pass


@pytest.mark.slow
async def test_another_program_cannot_take_a_port_before_its_agent_listens(tmp_path, monkeypatch):
    start = Agent.start

    async def start_after_another_program(agent, **arguments):
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", agent.router_port))
        await start(agent, **arguments)

    monkeypatch.setattr(Agent, "start", start_after_another_program)
    async with running_agents(["node-x"], tmp_path, "http://127.0.0.1:1") as (agent,):
        socket.create_connection(("127.0.0.1", agent.router_port)).close()


def fetched(server: str, name: str = "layer 1") -> Fetched:
    source, _, holder = server.partition(" ")
    return Fetched(name, Digest.of(name.encode()), 10, source, holder, right=True)


def good_pulls() -> dict[str, list[Fetched] | PullError]:
    """The results of a successful demo's pulls, in their order."""
    return {
        "a": [fetched("upstream"), fetched("upstream")],
        "b": [fetched("peer node-a"), fetched("peer node-a")],
        "a private": [fetched("upstream")],
        "c": [fetched("peer node-a"), fetched("peer node-b")],
        "c private": [fetched("peer node-a")],
        "c wrong password": TagRefusedError("503"),
        "d": [fetched("store"), fetched("store")],
        "d loaded": [fetched("store")],
    }


async def tell(monkeypatch, tmp_path, pulls, registry_bytes=20) -> tuple[list[str], str]:
    """Run the story with these results of its pulls. Returns the claims that failed, and the whole output."""
    monkeypatch.setattr(story, "pull", AsyncMock(side_effect=pulls.values()))
    for step in ("known_everywhere", "notice_outage", "prefetch", "load", "knows_loaded"):
        monkeypatch.setattr(story, step, AsyncMock())
    agents = [SimpleNamespace(name=name, url="", check_alive=Mock()) for name in NODES]
    out = io.StringIO()
    told = Story(agents, SimpleNamespace(bytes=registry_bytes, stop=AsyncMock()), View(Console(file=out, width=100)))
    await told.run(tmp_path)
    failed = [line.removeprefix("NO   ") for line in out.getvalue().splitlines() if line.startswith("NO ")]
    assert told.has_failed == bool(failed)
    return failed, out.getvalue()


async def test_all_claims_hold_when_all_is_well(monkeypatch, tmp_path) -> None:
    failed, printed = await tell(monkeypatch, tmp_path, good_pulls())
    assert failed == []
    assert printed.count("yes  ") == 9


@pytest.mark.parametrize(
    ("place", "objects", "broken"),
    [
        ("a", [fetched("upstream"), fetched("peer node-b")], "node-a got the public image"),
        ("b", [fetched("peer node-a"), fetched("upstream")], "node-b got it"),
        ("a private", [fetched("store")], "node-a got the private image"),
        ("c", [fetched("peer node-a"), fetched("peer node-a")], "node-c got the public image"),
        ("c", [fetched("peer node-a"), fetched("store")], "node-c got the public image"),
        ("c private", [replace(fetched("peer node-a"), right=False)], "node-c got the private image"),
        ("c wrong password", [fetched("store")], "node-c did not get the private image"),
        ("d", [fetched("store"), fetched("peer node-a")], "node-d had the public image"),
        ("d loaded", [replace(fetched("store"), right=False)], "node-d got an image"),
    ],
)
async def test_a_wrong_source_or_digest_breaks_its_claim(monkeypatch, tmp_path, place, objects, broken) -> None:
    (failed,), _ = await tell(monkeypatch, tmp_path, good_pulls() | {place: objects})
    assert failed.startswith(broken)


@pytest.mark.parametrize(
    ("place", "error"), [("c private", TagRefusedError("503")), ("c wrong password", PullError("no connection"))]
)
async def test_a_refused_right_password_or_a_silent_agent_fails_the_demo(monkeypatch, tmp_path, place, error) -> None:
    with pytest.raises(PullError, match=str(error)):
        await tell(monkeypatch, tmp_path, good_pulls() | {place: error})


async def test_a_byte_that_the_registry_sent_twice_breaks_a_claim(monkeypatch, tmp_path) -> None:
    failed, _ = await tell(monkeypatch, tmp_path, good_pulls(), registry_bytes=21)
    assert failed == ["the registry sent each byte once: 20 bytes"]


async def test_wrong_bytes_stand_out(monkeypatch, tmp_path) -> None:
    objects = [replace(fetched("upstream"), right=False), fetched("upstream")]
    failed, printed = await tell(monkeypatch, tmp_path, good_pulls() | {"a": objects})
    assert failed == ["node-a got the public image from the registry"]
    assert printed.count("WRONG DIGEST") == 1


@pytest.mark.parametrize("terminal", [True, False])
def test_only_a_terminal_shows_every_object_and_its_server(terminal: bool) -> None:
    out = io.StringIO()
    view = View(Console(file=out, force_terminal=terminal, force_interactive=terminal, width=100, _environ={}))
    with view.pulling() as progress:
        progress.begin("layer 1", 10)
        progress.advance("layer 1", 10)
        progress.end(fetched("peer a"))
    if terminal:
        assert "layer 1" in out.getvalue()
        assert "peer a" in out.getvalue()
    else:
        assert out.getvalue() == ""
