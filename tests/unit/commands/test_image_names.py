"""Commands warn at once if no node has the named image, and suggest the same name at another registry."""

import asyncio
import random
import time
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from gossip import Config, Node
from mirror.admin.api.control import control_routes
from mirror.admin.api.explain import Explainer
from mirror.admin.api.known_objects import KnownObjects
from mirror.admin.api.routes import PREFIX, answer_explain, create_local_api
from mirror.admin.api.search import Search
from mirror.admin.api.views import Views
from mirror.config.settings.settings import load
from mirror.core.content.source import Content, Request
from mirror.core.disk import DiskGuard
from mirror.core.errors import NotFoundError, RefusedError, SourceError, UnavailableError
from mirror.core.observability.journal import Journal
from mirror.core.observability.metrics import Metrics
from mirror.core.observability.pulls import PullTracker
from mirror.core.oci import Descriptor, Digest
from mirror.p2p.cluster.index import Cluster
from mirror.p2p.cluster.keys import group_of
from mirror.p2p.peers.health import Health
from mirror.p2p.peers.ranking import PeerRanking
from mirror.pull.policy import Policy
from mirror.stores.oci_layout import OciLayout
from tests.support.peer_object import DIGEST
from tests.support.running_images import Scene
from tests.support.serving import serving
from tests.support.transfers import spool_in, transfers_of
from tests.unit.admin.api.explained_image import plain_registries
from tests.unit.admin.api.views import hold, run


class FailingSource:
    """A source that always fails. It records what the command had printed before the request arrived."""

    def __init__(self, capsys: pytest.CaptureFixture[str], error: SourceError) -> None:
        self.capsys, self.error, self.told = capsys, error, ""

    async def resolve(self, _: Request) -> Descriptor:
        self.told += self.capsys.readouterr().err
        raise self.error

    async def open(self, _: Request) -> Content:
        raise self.error


async def ask(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: list[str], error: SourceError, held: tuple[str, ...]
) -> tuple[str, str, str]:
    """Run a command on a node with the images `held`. Returns stderr before the first request, stdout, and the rest."""
    node = Node(Config(name="node-a"), group_of=group_of)
    for name in held:
        hold(node, name.rpartition(":")[2], repository=name.rpartition(":")[0])
    cluster, journal, registry = Cluster(node), Journal(pulls=PullTracker()), FailingSource(capsys, error)
    nowhere = FailingSource(capsys, NotFoundError("not here"))
    settings = load({"name": "node-a", "layout_dir": str(tmp_path)}, {}, None)
    transfers = transfers_of(spool_in(tmp_path, 0), OciLayout(tmp_path, 1000, guard=DiskGuard()))
    views = Views(node, cluster, settings, Metrics(""), journal, transfers, lambda: None, 0, list, list, dict)
    ranking = PeerRanking("", random.Random(1), time.monotonic, Health())
    explainer = Explainer(
        nowhere,
        nowhere,
        nowhere,
        registry,
        cluster,
        cluster,
        ranking,
        journal,
        Policy,
        closed=dict,
        knowledge=cluster.cluster_tags,
        copies=cluster.count_copies,
        is_pushed=lambda _registry: False,
        registries=plain_registries(),
        is_recalled=lambda _digest: False,
        is_open=lambda _repository: True,
        missing_grant=lambda *_: asyncio.sleep(0),
    )
    known = KnownObjects(node, journal, transfers)
    search = Search(node, cluster, known, Scene().coverage.holders, list)
    answers = views.answers() | {"find": search.answer, "explain": answer_explain(explainer, known)}
    controls = control_routes(
        views, cluster.cluster_tags, lambda: 1.0, asked=lambda _who: None, may=lambda _request: True
    )  # type: ignore[arg-type]
    app = Starlette(routes=[*controls, Mount(PREFIX, create_local_api(answers, events=None))])
    async with serving(app) as url, asyncio.timeout(20):
        _, out, err = await run(*words, "--agent", url, capsys=capsys)
    return registry.told + nowhere.told, out, err


SILENT = UnavailableError("docker.io does not answer")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("image", "held", "meant"),
    [
        ("demo/python:3.11", ["registry.example/demo/python:3.11"], "registry.example/demo/python:3.11"),
        ("demo/python:3.12", ["registry.example/demo/python:3.11"], "registry.example/demo/python:3.12"),
        ("python", ["registry.example/python:latest"], "registry.example/python:latest"),
        ("quay.io/python:3", ["docker.io/library/python:3"], "docker.io/library/python:3"),
        ("a/b:1", ["x.example/a/b:2", "y.example/a/b:1"], "y.example/a/b:1 or x.example/a/b:1"),
        ("a/b:1", ["x.example/c/a/b:1", "x.example/a/bc:1", "docker.io/a/b:2"], ""),
    ],
)
async def test_the_same_name_at_another_registry_is_suggested(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], image: str, held: list[str], meant: str
) -> None:
    before, _, error = await ask(tmp_path, capsys, ["explain", image], SILENT, tuple(held))
    assert "no node is known to have " in before
    assert f"(did you mean {meant}?)" in before if meant else "did you mean" not in before
    assert "docker.io does not answer" in error
    _, _, error = await ask(tmp_path, capsys, ["invalidate", image], SILENT, tuple(held))
    assert f"(did you mean {meant}?)" in error if meant else "did you mean" not in error


async def test_find_suggests_another_registry_if_nothing_matches(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    held = ("registry.example/demo/python:3.11",)
    _, out, _ = await ask(tmp_path, capsys, ["find", "docker.io/demo/python:3.11"], SILENT, held)
    assert (
        "no node is known to have docker.io/demo/python:3.11 (did you mean registry.example/demo/python:3.11?)" in out
    )


async def test_a_known_name_causes_no_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    held = ("docker.io/a/b:1", "quay.io/a/b:1")
    before, out, error = await ask(tmp_path, capsys, ["explain", "a/b:1"], SILENT, held)
    assert (before, error) == ("", "")
    assert "the last known digest, because docker.io does not answer" in out


async def test_a_digest_that_no_node_has_causes_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for digest, told in ((DIGEST, False), (Digest.of(b"other"), True)):
        name = f"docker.io/a/b@{digest}"
        before, _, error = await ask(tmp_path, capsys, ["explain", name], SILENT, ("docker.io/a/b:1",))
        assert (f"no node is known to have {name};" in before + error) == told


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (RefusedError(401), "it is private, and can be explained once a node has pulled it"),
        (RefusedError(404), "check the name"),
    ],
)
async def test_a_refusal_by_the_registry_is_reported_with_its_likely_cause(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], error: SourceError, told: str
) -> None:
    _, _, said = await ask(tmp_path, capsys, ["explain", "a/b:1"], error, ())
    assert told in said
