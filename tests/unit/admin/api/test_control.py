"""The kill switch and tag invalidation: they work for local programs, and not for web pages."""

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from gossip import ClusterSecret
from mirror.admin.api.command_auth import HEADER, PROOF_S, CommandProof
from mirror.admin.api.control import control_routes
from mirror.cli import main
from mirror.core.oci import Repository, Tag
from tests.support.serving import serving

NOW = 1_000_000.0


@dataclass
class Cluster:
    """Records changes to the cluster-wide state, and checks their time."""

    mirroring: bool = True
    invalidated: list[tuple[Repository, Tag]] = field(default_factory=list)
    recalled: list[str] = field(default_factory=list)

    def switch(self, *, on: bool, now: float) -> None:
        assert now == NOW
        self.mirroring = on

    def invalidate(self, repository: Repository, tag: Tag, now: float) -> None:
        assert now == NOW
        self.invalidated.append((repository, tag))

    def recall(self, image, now):
        assert now == NOW
        self.recalled.append(str(image))


@dataclass
class Agent:
    """Records changes to the agent's own switch."""

    mirroring: bool = True
    cluster: Cluster = field(default_factory=Cluster)
    url: str = ""

    def switch(self, *, on: bool) -> None:
        self.mirroring = on


@pytest.fixture
async def agent() -> AsyncGenerator[Agent]:
    agent = Agent()
    async with serving(
        Starlette(
            routes=control_routes(agent, agent.cluster, lambda: NOW, asked=lambda _who: None, may=lambda _request: True)
        )
    ) as agent.url:
        yield agent


async def command(*arguments: str) -> int:
    """Run a command in a thread: the agent is in this process."""

    def run() -> int:
        with pytest.raises(SystemExit) as ended:
            main(arguments)
        assert isinstance(ended.value.code, int)
        return ended.value.code

    return await asyncio.to_thread(run)


@pytest.mark.slow
async def test_the_mirroring_command_sets_and_prints_the_kill_switch(
    agent: Agent, capsys: pytest.CaptureFixture[str]
) -> None:
    for words, here, everywhere in (
        ([], True, True),
        (["off"], False, True),
        (["on"], True, True),
        (["off", "--everywhere"], True, False),
        ([], True, False),
        (["on", "--everywhere"], True, True),
    ):
        assert await command("mirroring", *words, "--agent", agent.url) == 0
        [line] = capsys.readouterr().out.splitlines()
        state = "on" if here and everywhere else f"switched off on {'all nodes' if here else 'this node'}"
        assert line.startswith(f"mirroring is {state}")
        assert (agent.mirroring, agent.cluster.mirroring) == (here, everywhere)


async def test_invalidate_accepts_a_short_image_name(agent: Agent, capsys: pytest.CaptureFixture[str]) -> None:
    assert await command("invalidate", "nginx:1.27", "--agent", agent.url) == 0
    assert agent.cluster.invalidated == [(Repository("docker.io", "library/nginx"), Tag("1.27"))]
    assert "docker.io/library/nginx:1.27" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(("name", "tags"), [("r.test:5000/app:v2", [Tag("v2")]), ("r.test:5000/app", []), ("app", [])])
async def test_invalidate_recalls_a_digest_and_invalidates_only_a_tag_that_is_written(agent, capsys, name, tags):
    digest = "sha256:" + "0" * 64
    assert await command("invalidate", f"{name}@{digest}", "--agent", agent.url) == 0
    assert ([tag for _, tag in agent.cluster.invalidated], agent.cluster.recalled) == (tags, [digest])
    printed = capsys.readouterr().out
    assert (f"{digest} is blocked" in printed, "resolved again" in printed) == (True, bool(tags))


@pytest.mark.parametrize("image", ["sha256:" + "0" * 64, "UPPER/case", ""])
async def test_invalidate_refuses_bare_digests_and_invalid_names(
    agent: Agent, image: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert await command("invalidate", image, "--agent", agent.url) == 1
    assert "image: " in capsys.readouterr().err
    assert agent.cluster.invalidated == []


@pytest.mark.parametrize("chunked", [None, True])
async def test_a_runtime_that_is_sent_here_for_a_token_does_not_change_the_switch(agent: Agent, chunked) -> None:
    form = {"grant_type": "password", "username": "tenant", "password": "any", "client_id": "containerd-client"}
    async with aiohttp.ClientSession() as session:
        async with session.post(f"{agent.url}/-/mirroring?on=false", data=form, chunked=chunked) as response:
            assert response.status == 403
        async with session.get(f"{agent.url}/-/mirroring") as response:
            assert (await response.json())["here"]


async def test_browser_requests_and_invalid_values_do_not_change_the_switch(agent: Agent) -> None:
    async with aiohttp.ClientSession() as session:
        for query, headers, status in (
            ("on=false", {"Origin": "https://evil.example"}, 403),
            ("on=perhaps", {}, 400),
            ("", {}, 400),
        ):
            async with session.post(f"{agent.url}/-/mirroring?{query}", headers=headers) as response:
                assert response.status == status
                assert "error" in await response.json()
    assert agent.mirroring


async def test_the_calling_user_is_logged(agent: Agent, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    assert await command("mirroring", "off", "--everywhere", "--agent", agent.url) == 0
    assert await command("invalidate", "nginx:latest", "--agent", agent.url) == 0
    who = f"user {os.getuid()}"
    logged = [record.getMessage() for record in caplog.records if record.name == "mirror.local_api.control"]
    assert logged == [
        f"{who} switches mirroring off on all nodes",
        f"{who} invalidates docker.io/library/nginx:latest",
    ]


@pytest.mark.slow
async def test_cluster_wide_commands_can_require_proof_of_the_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    proof = CommandProof(ClusterSecret(b"s" * 32))

    def may(request: Request) -> bool:
        path = f"{request.url.path}?{request.url.query}"
        return proof.check(request.headers.get(HEADER, ""), "node-a", request.method, path, time.time())

    agent = Agent()
    routes = control_routes(agent, agent.cluster, lambda: NOW, may=may, asked=lambda _who: None)
    routes.append(Route("/-/api/node", lambda _: JSONResponse({"name": "node-a"})))
    for name, secret in (("right", "s" * 32), ("wrong", "t" * 32)):
        (tmp_path / name).write_text(secret)
    right, wrong = (("--secret-file", str(tmp_path / name)) for name in ("right", "wrong"))
    async with serving(Starlette(routes=routes)) as url:
        for proved in ((), wrong):
            assert await command("mirroring", "off", "--everywhere", "--agent", url, *proved) == 1
            assert await command("invalidate", "nginx:latest", "--agent", url, *proved) == 1
            assert "requires the cluster secret" in capsys.readouterr().err
        assert agent.cluster == Cluster()
        assert await command("mirroring", "off", "--agent", url) == 0, "that is for this node alone"
        assert await command("mirroring", "off", "--everywhere", "--agent", url, *right) == 0
        assert await command("invalidate", "nginx:latest", "--agent", url, *right) == 0
        monkeypatch.setenv("SKVALLER_CONFIG", str(tmp_path / "settings"))
        for configured, code in (("right", 0), ("unreadable", 1)):
            (tmp_path / "settings").write_text(f'secret_file = "{tmp_path / configured}"')
            assert await command("mirroring", "off", "--everywhere", "--agent", url) == code
            assert await command("mirroring", "off", "--agent", url) == 0
    assert not agent.cluster.mirroring
    assert agent.cluster.invalidated


def test_a_proof_is_valid_only_for_one_command_one_agent_and_a_short_time() -> None:
    proof = CommandProof(ClusterSecret(b"s" * 32))
    value = proof.make("node-a", "POST", "/-/mirroring?on=off", NOW)
    assert proof.check(value, "node-a", "POST", "/-/mirroring?on=off", NOW + PROOF_S)
    assert not proof.check(value, "node-a", "POST", "/-/mirroring?on=off", NOW + PROOF_S + 1)
    assert not proof.check(value, "node-b", "POST", "/-/mirroring?on=off", NOW)
    assert not proof.check(value, "node-a", "POST", "/-/mirroring?on=on", NOW)
    for nonsense in ("", " ", "x", value.replace("1000000", "1000001"), "9" * 5000):
        assert not proof.check(nonsense, "node-a", "POST", "/-/mirroring?on=off", NOW)
