"""A client that pulls a whole image from one host gets the manifest only if all of its blobs are available."""

import asyncio
import json
import time
from dataclasses import dataclass, field, replace

import aiohttp
import pytest

from mirror.core.content.empty_config import find_empty_config
from mirror.core.content.source import Content, MemoryBody, Request, read_all
from mirror.core.errors import NotFoundError, RefusedError, SourceError, UnavailableError
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import DOCKER_LIST, OCI_INDEX, OCI_MANIFEST, Descriptor, Digest, Kind, Repository, Tag
from mirror.pull import complete_images
from mirror.pull.complete_images import AllOrNothing
from mirror.pull.oci_api.endpoints import create_registry
from mirror.upstream.challenge import Challenge
from mirror.upstream.health import RegistryHealth
from tests.support.serving import serving

REPOSITORY = Repository("registry.test", "lib/app")
CONFIG = Digest.of(b"config")
LAYERS = [Digest.of(bytes([number])) for number in range(20)]


def manifest(media_type: str = OCI_MANIFEST, **more: object) -> bytes:
    layers = [{"digest": str(digest), "size": 1} for digest in LAYERS]
    document = {"mediaType": media_type, "config": {"digest": str(CONFIG)}, "layers": layers, **more}
    return json.dumps(document).encode()


@dataclass
class Scene:
    """Serves one manifest under every reference, and has some blobs."""

    data: bytes
    blobs: set[Digest] = field(default_factory=lambda: {CONFIG, *LAYERS})
    failure: SourceError = field(default_factory=lambda: NotFoundError("not here"))
    asked: list[Digest] = field(default_factory=list)
    running: int = 0
    running_most: int = 0

    async def resolve(self, request: Request) -> Descriptor:
        assert request.kind is Kind.BLOB
        self.asked.append(request.digest)
        self.running += 1
        self.running_most = max(self.running, self.running_most)
        await asyncio.sleep(0)
        self.running -= 1
        if request.digest not in self.blobs:
            raise self.failure
        return Descriptor("b/b", request.digest, 1)

    async def open(self, request: Request) -> Content:
        digest = Digest.of(self.data)
        part = request.range.resolve(len(self.data)) if request.range else range(len(self.data))
        body = MemoryBody(self.data[part.start : part.stop])
        return Content(Descriptor(OCI_MANIFEST, digest, len(self.data)), part, body, "peer", "n2")


WANTED = Request(REPOSITORY, Kind.MANIFEST, Tag("v1"), all_or_nothing=True, authorization="Bearer x")


async def test_a_manifest_is_served_if_all_of_its_blobs_are_available() -> None:
    scene = Scene(manifest())
    content = await AllOrNothing(scene, None).open(WANTED)
    assert await read_all(content.body, 10_000) == scene.data
    assert (content.origin, content.holder) == ("peer", "n2")
    assert sorted(scene.asked) == sorted([CONFIG, *LAYERS])
    assert 1 < scene.running_most <= complete_images.ASKED_AT_ONCE_MAX


@pytest.mark.parametrize("missing", [CONFIG, LAYERS[-1]])
@pytest.mark.parametrize("failure", [NotFoundError("not here"), UnavailableError("away"), RefusedError(401)])
async def test_a_manifest_is_not_found_if_one_of_its_blobs_is_missing(missing: Digest, failure: SourceError) -> None:
    scene = Scene(manifest(), failure=failure)
    scene.blobs.discard(missing)
    with pytest.raises(NotFoundError, match="not all of its blobs"):
        await AllOrNothing(scene, None).open(WANTED)


async def test_a_client_that_can_fall_back_for_each_blob_always_gets_the_manifest() -> None:
    scene = Scene(manifest(), blobs=set())
    content = await AllOrNothing(scene, None).open(replace(WANTED, all_or_nothing=False))
    assert await read_all(content.body, 10_000) == scene.data
    assert scene.asked == []


@pytest.mark.parametrize("media_type", [OCI_INDEX, DOCKER_LIST])
async def test_an_index_is_served_because_it_lists_no_blobs(media_type: str) -> None:
    scene = Scene(manifest(media_type, manifests=[{"digest": str(CONFIG)}]), blobs=set())
    await AllOrNothing(scene, None).open(WANTED)
    assert scene.asked == []


async def test_foreign_layers_need_not_be_available() -> None:
    layers = [{"digest": str(LAYERS[0]), "urls": ["https://elsewhere.example"]}]
    scene = Scene(manifest(layers=layers), blobs={CONFIG})
    await AllOrNothing(scene, None).open(WANTED)
    assert scene.asked == [CONFIG]


@pytest.mark.parametrize(
    ("path", "status"), [("lib/app/manifests/v1?ns=registry.test", 200), ("registry.test/lib/app/manifests/v1", 404)]
)
async def test_a_client_that_names_the_registry_in_the_path_cannot_fall_back(path: str, status: int) -> None:
    app = create_registry(AllOrNothing(Scene(manifest(), blobs=set()), None), Metrics().listener("client"))
    async with serving(app) as url, aiohttp.ClientSession(url) as session:
        async with session.get(f"/v2/{path}") as response:
            assert response.status == status
            assert status == 200 or "not all of its blobs" in await response.text()


@dataclass
class Registries:
    """Registries that authorize or refuse an index."""

    condition = RegistryHealth(time.monotonic)
    failure: SourceError | None = None
    silent: bool = False

    async def authorize(self, request: Request) -> Descriptor:
        if self.silent:
            await asyncio.Event().wait()
        if self.failure:
            raise self.failure
        return Descriptor(OCI_INDEX, request.digest, 1)

    async def token_for_anybody(self, registry: str, challenge: Challenge) -> str:
        raise UnavailableError(registry)


class Index(Scene):
    """An index whose manifests may be missing."""

    def __init__(self, *, complete: bool) -> None:
        super().__init__(manifest(), blobs={CONFIG, *LAYERS} if complete else {CONFIG})
        self.index = manifest(OCI_INDEX, manifests=[{"digest": str(Digest.of(self.data))}] * 2, layers=[], config=None)

    async def open(self, request: Request) -> Content:
        if request.reference == Tag("v1"):
            return Content(
                Descriptor(OCI_INDEX, Digest.of(self.index), len(self.index)), None, MemoryBody(self.index), "peer"
            )
        return await super().open(request)


@pytest.mark.parametrize(
    "registries",
    [Registries(), Registries(UnavailableError("away")), Registries(silent=True)],
    ids=["admits", "away", "silent"],
)
async def test_an_index_is_served_if_the_registry_would_serve_it_or_is_down(
    registries: Registries, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(complete_images, "ATTESTED_S_MAX", 0.01)
    index = Index(complete=False)
    content = await AllOrNothing(index, registries).open(WANTED)
    assert await read_all(content.body, 10_000) == index.index
    assert index.asked == []


@pytest.mark.parametrize("refusal", [RefusedError(401), RefusedError(404)])
async def test_an_index_that_the_registry_refuses_is_served_if_all_of_its_objects_are_available(
    refusal: RefusedError,
) -> None:
    await AllOrNothing(Index(complete=True), Registries(refusal)).open(WANTED)
    with pytest.raises(NotFoundError):
        await AllOrNothing(Index(complete=False), Registries(refusal)).open(WANTED)


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
async def test_the_empty_config_of_an_artifact_is_known_everywhere(algorithm: str) -> None:
    wanted = Request(REPOSITORY, Kind.BLOB, Digest.of(b"{}", algorithm))
    content = find_empty_config(wanted)
    assert content is not None
    assert await read_all(content.body, 2) == b"{}"
    assert find_empty_config(wanted.by_digest(CONFIG)) is None
