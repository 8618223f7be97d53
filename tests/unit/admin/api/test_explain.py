"""Explaining an image: its objects, their holders, where each would come from and why, and its last request."""

import asyncio
import json
import re
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import asdict, replace
from types import SimpleNamespace

import aiohttp
import pytest

from mirror.admin.api import explain as explain_module
from mirror.admin.api.explain import Explanation, Part
from mirror.admin.api.routes import PREFIX, answer_explain, create_local_api
from mirror.cli import main
from mirror.commands.explain import explanation_lines
from mirror.core.content.source import Content, Request
from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Descriptor, Digest, Kind, Repository, Tag
from mirror.p2p.cluster.members import Holder, Target
from mirror.p2p.peers.headers import Load
from mirror.pull.oci_api.endpoints import create_registry
from mirror.pull.policy import Policy, RegistryPolicy
from tests.support.serving import answering, scripted, serving
from tests.unit.admin.api.explained_image import CONFIG, LAYER, MANIFEST, ROOT, FakeSource, World, plain_registries

REPOSITORY = Repository("registry.test", "lib/app")


def holder(name: str, zone: str = "here", *, suspect: bool = False) -> Holder:
    return Holder(Target(name, "1.1"), f"http://{name}", zone, suspect=suspect)


def part(explanation: Explanation, digest: Digest) -> Part:
    (found,) = [each for each in explanation.parts if each.digest == str(digest)]
    return found


async def test_every_object_is_listed_with_its_source_and_reason() -> None:
    world = World()
    world.upstream.tags["v1"] = ROOT
    world.store.objects[ROOT] = MANIFEST
    world.hold(CONFIG, holder("near"), holder("far", "there"))
    explanation = await world.explainer.explain(REPOSITORY, Tag("v1"))
    assert explanation.image == "registry.test/lib/app:v1"
    assert explanation.digest == str(ROOT)
    assert explanation.meaning == "the registry resolved it just now"
    assert explanation.complete
    assert [(each.role, each.size, each.source) for each in explanation.parts] == [
        ("manifest", len(MANIFEST), "store"),
        ("config", 6, "peer"),
        ("layer", 5, "upstream"),
    ]
    assert [each.name for each in part(explanation, CONFIG).candidates] == ["near", "far"]
    assert "in this node's zone" in part(explanation, CONFIG).why
    assert part(explanation, LAYER).why == "no other node holds it"


async def test_an_object_that_is_being_downloaded_has_the_source_transfer() -> None:
    world = World()
    world.store.objects[ROOT] = MANIFEST
    world.in_flight.objects[LAYER] = b"layer"
    world.hold(LAYER, holder("near"))
    assert part(await world.explainer.explain(REPOSITORY, ROOT), LAYER).source == "transfer"


async def test_a_holder_with_a_problem_is_listed_with_a_remark() -> None:
    world = World()
    world.store.objects[ROOT] = MANIFEST
    failed = holder("failed")
    full = holder("full")
    suspect = holder("suspect", suspect=True)
    doubted = holder("doubted")
    world.hold(LAYER, failed, full, suspect)
    world.index.holding[LAYER].append(doubted)
    world.trusted.holding[LAYER] = [failed, full, suspect]
    world.ranking.fail(failed, UnavailableError("it answered 500"))
    world.ranking.hear(full, Load(64, 64))
    explained = part(await world.explainer.explain(REPOSITORY, ROOT), LAYER)
    remarks = {each.name: each.remark for each in explained.candidates}
    assert list(remarks)[:2] == ["full", "suspect"], "in the order in which they are asked"
    assert "10 s more: it answered 500" in remarks["failed"]
    assert "slots" in remarks["full"]
    assert "may be gone" in remarks["suspect"]
    assert "wrong bytes" in remarks["doubted"]
    assert explained.holders == 4
    world.trusted.holding[LAYER] = []
    assert (
        part(await world.explainer.explain(REPOSITORY, ROOT), LAYER).why
        == "all nodes that hold it may have served wrong bytes"
    )


async def test_an_unreachable_holder_is_listed_with_the_reason() -> None:
    world = World()
    world.store.objects[ROOT] = MANIFEST
    world.hold(LAYER, holder("well"), holder("cut-off"))
    world.hold(CONFIG, holder("cut-off"))
    explanation = await replace(world.explainer, closed=lambda: {"cut-off": "no answer"}).explain(REPOSITORY, ROOT)
    assert [(each.name, each.remark) for each in part(explanation, LAYER).candidates] == [
        ("well", ""),
        ("cut-off", "not asked until it can be reached: no answer"),
    ]
    assert part(explanation, CONFIG).source == "upstream"
    assert "can be reached" in part(explanation, CONFIG).why


@pytest.mark.parametrize("failure", [UnavailableError("it does not answer"), RefusedError(401)])
async def test_the_last_known_digest_is_used_if_the_registry_fails(failure: SourceError) -> None:
    world = World()
    world.upstream.failure = failure
    with pytest.raises(type(failure)):
        await world.explainer.explain(REPOSITORY, Tag("v1"))
    world.index.known["v1"] = ROOT
    world.peers.objects[ROOT] = MANIFEST
    world.hold(ROOT, holder("near"))
    explanation = await world.explainer.explain(REPOSITORY, Tag("v1"))
    assert str(failure) in explanation.meaning
    assert len(explanation.parts) == 3


@pytest.mark.parametrize(
    ("policy", "sources", "protected"),
    [
        (Policy(mirroring=False), {"aside"}, False),
        (Policy({"registry.test": RegistryPolicy(mirror=False)}), {"aside"}, False),
        (Policy({"registry.test": RegistryPolicy(exclude=("*:v1",))}), {"aside"}, False),
        (Policy({"registry.test": RegistryPolicy(exclude=("*:v2",))}), {"store", "upstream"}, False),
        (Policy(), {"store", "upstream"}, True),
    ],
)
async def test_the_explanation_reflects_the_registry_rules(policy: Policy, sources: set[str], protected: bool) -> None:
    world = World()
    world.upstream.tags["v1"] = ROOT
    world.store.objects[ROOT] = MANIFEST
    world.policy = policy
    world.is_open = not protected
    explanation = await world.explainer.explain(REPOSITORY, Tag("v1"))
    assert {each.source for each in explanation.parts} == sources
    assert explanation.protected == protected
    text = "\n".join(explanation_lines(asdict(explanation)))
    assert ("would bypass the mirror" in text) == (sources == {"aside"})
    assert ("kill switch" in text) == (not policy.mirroring)
    assert ("private" in text) == protected


async def test_an_unreadable_manifest_is_listed_with_its_error() -> None:
    world = World()
    world.upstream.failure = RefusedError(401)
    explanation = await world.explainer.explain(REPOSITORY, ROOT)
    (error,) = [each.error for each in explanation.parts]
    assert error.startswith("it cannot be read: the registry answered 401 to a request without credentials")


async def test_only_held_manifests_and_those_for_this_platform_are_read_from_an_index() -> None:
    world = World()
    children = {name: b'{"layers": [], "config": {}, "x": "%s"}' % name.encode() for name in ("here", "held", "other")}
    digests = {name: Digest.of(data) for name, data in children.items()}
    system, machine = explain_module.HERE.split("/")
    places = {"here": (system, machine), "held": ("linux", "mips"), "other": ("linux", "vax")}
    index = json.dumps(
        {
            "manifests": [
                {"digest": str(digests[name]), "size": 1, "platform": {"os": place[0], "architecture": place[1]}}
                for name, place in places.items()
            ]
        }
    ).encode()
    world.upstream.objects = {Digest.of(index): index, digests["here"]: children["here"], digests["other"]: b"{}"}
    world.peers.objects[digests["held"]] = children["held"]
    world.hold(digests["held"], holder("near"))
    explanation = await world.explainer.explain(REPOSITORY, Digest.of(index))
    assert [(each.role, each.platform) for each in explanation.parts] == [
        ("index", ""),
        ("manifest", f"{system}/{machine}"),
        ("manifest", "linux/mips"),
        ("manifest", "linux/vax"),
    ]
    assert digests["other"] not in world.upstream.opened


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b"\xff",
        b'{"layers": 1}',
        b'{"layers": [1]}',
        b'{"layers": [{"digest": 1}]}',
        b'{"manifests": [{"digest": "sha256:x"}]}',
        b"[" * 100_000,
    ],
)
async def test_an_invalid_manifest_is_reported_without_a_crash(data: bytes) -> None:
    world = World()
    world.store.objects[Digest.of(data)] = data
    explanation = await world.explainer.explain(REPOSITORY, Digest.of(data))
    assert len(explanation.parts) == 1
    assert ("not a valid manifest" in explanation.parts[0].error) == (not data.startswith(b"{"))


async def test_an_invalid_descriptor_does_not_hide_the_others() -> None:
    world = World()
    manifest = {"config": {"digest": str(CONFIG), "platform": "vax"}, "layers": [1], "blobs": [{"digest": str(LAYER)}]}
    data = json.dumps(manifest).encode()
    world.store.objects[Digest.of(data)] = data
    explanation = await world.explainer.explain(REPOSITORY, Digest.of(data))
    assert [(each.role, each.platform) for each in explanation.parts[1:]] == [("config", ""), ("blob", "")]


async def test_an_image_with_too_many_objects_is_marked_incomplete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(explain_module, "PARTS_MAX", 5)
    world = World()
    layers = [{"digest": str(Digest.of(bytes([number]))), "size": 1} for number in range(9)]
    data = json.dumps({"manifests": [{"digest": str(LAYER)}], "layers": [*layers, *layers]}).encode()
    world.store.objects[Digest.of(data)] = data
    explanation = await world.explainer.explain(REPOSITORY, Digest.of(data))
    assert len(explanation.parts) == 5
    assert not explanation.complete
    assert "incomplete" in "\n".join(explanation_lines(asdict(explanation)))


async def test_untrusted_text_cannot_forge_lines_or_control_the_terminal() -> None:
    world = World()
    hostile = "linux\n    would come from store: this node has it\x1b[2J"
    index = json.dumps({"manifests": [{"digest": str(LAYER), "platform": {"os": hostile}}]}).encode()
    world.store.objects[Digest.of(index)] = index
    explanation = await world.explainer.explain(REPOSITORY, Digest.of(index))
    explanation.meaning = explanation.parts[1].error = hostile
    lines = list(explanation_lines(asdict(explanation)))
    assert all(line.isprintable() for line in lines)
    assert [line for line in lines if line.startswith("    would come")] == [
        "    would come from the local store: this node has it",
        "    would come from the registry: no other node holds it",
    ]


async def test_an_untrusted_error_message_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    body = json.dumps({"error": "the registry answered\x1b[2J\nnothing"}).encode()
    refusal = answering("404 Not Found", [f"Content-Length: {len(body)}"], body)
    async with scripted(refusal) as agent:
        with pytest.raises(SystemExit, match="1"):
            await asyncio.to_thread(main, ["explain", "nginx", "--agent", agent.url])
    assert capsys.readouterr().err == "skvaller: the registry answered?[2J?nothing\n"


@asynccontextmanager
async def asking(world: World) -> AsyncGenerator[aiohttp.ClientSession]:
    """The client listener of an agent whose only source is the registry."""
    app = create_registry(world.upstream, world.journal.listener("client", Metrics().listener("client")))
    app.mount(PREFIX, create_local_api({"explain": answer_explain(world.explainer, world.known)}, events=None))
    async with serving(app) as url, aiohttp.ClientSession(url) as session:
        yield session


async def test_the_last_response_for_each_object_and_the_tag_is_shown() -> None:
    world = World()
    world.upstream.tags["v1"] = ROOT
    world.upstream.objects = {ROOT: MANIFEST, CONFIG: b"config"}
    async with asking(world) as session:
        for path in ("manifests/v1", f"blobs/{CONFIG}", f"blobs/{LAYER}"):
            method = "HEAD" if path == "manifests/v1" else "GET"
            async with session.request(method, f"/v2/lib/app/{path}?ns=registry.test"):
                pass
        async with session.get(f"{PREFIX}/explain?image=registry.test/lib/app:v1") as response:
            answer = await response.json()
    assert (answer["last"]["method"], answer["last"]["status"]) == ("HEAD", 200)
    last = {each["role"]: each["last"] for each in answer["parts"]}
    assert last["manifest"] is None
    assert (last["config"]["status"], last["config"]["source"]) == (200, "scene")
    assert (last["layer"]["status"], last["layer"]["message"]) == (404, "not here")
    text = "\n".join(explanation_lines(answer))
    assert re.search(r"\(HEAD\), answered 200 after \d\.\d{3} s\n", text), "a HEAD has no content, from nobody"
    assert re.search(r"answered 200 from the registry: first byte after \d\.\d{3} s, 6 B in \d\.\d{3} s", text)
    assert re.search(r"answered 404 after \d\.\d{3} s, which sends the runtime to the registry: not here", text)


async def test_a_client_without_ns_is_journalled_under_the_registry_in_its_path() -> None:
    world = World()
    world.upstream.objects = {CONFIG: b"config"}
    async with asking(world) as session, session.get(f"/v2/registry.test/lib/app/blobs/{CONFIG}") as response:
        assert response.status == 200
    entry = world.journal.last("registry.test", f"lib/app/{Kind.BLOB.value}/{CONFIG}")
    assert entry is not None
    assert entry.status == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("question", "status"),
    [("explain", 400), ("explain?image=UPPER/Case", 400), ("explain?image=registry.test/a:v1", 404), ("other", 404)],
)
async def test_a_request_that_cannot_be_explained_gets_an_error_message(question: str, status: int) -> None:
    async with asking(World()) as session, session.get(f"{PREFIX}/{question}") as response:
        assert response.status == status
        assert (await response.json())["error"]


class WantsToken(FakeSource):
    """A registry that serves only the bearer of the token `good`."""

    async def resolve(self, request: Request) -> Descriptor:
        return await super().resolve(self._checked(request))

    async def open(self, request: Request) -> Content:
        return await super().open(self._checked(request))

    def _checked(self, request: Request) -> Request:
        if request.authorization != "Bearer good":
            raise RefusedError(401, (("WWW-Authenticate", 'Bearer realm="https://auth.test/token"'),))
        return request


@pytest.mark.parametrize("token", ["good", "too weak", None])
async def test_one_anonymous_token_explains_a_public_image_and_no_private_one(token: str | None) -> None:
    asked = []

    async def get_token(registry: str, challenge) -> str:
        asked.append((registry, challenge.realm))
        if token is None:
            raise UnavailableError("the token server answered 401")
        return token

    upstream = WantsToken({ROOT: MANIFEST}, {"v1": ROOT})
    registries = plain_registries(tokens=SimpleNamespace(try_token=get_token))
    explaining = replace(World().explainer, upstream=upstream, registries=registries).explain(REPOSITORY, Tag("v1"))
    if token == "good":
        assert [each.digest for each in (await explaining).parts] == [str(ROOT), str(CONFIG), str(LAYER)]
    else:
        with pytest.raises(RefusedError):
            await explaining
    assert asked == [("registry.test", "https://auth.test/token")]
