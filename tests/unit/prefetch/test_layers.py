"""Listing the objects that make up a complete copy of an image on this platform."""

import json

from mirror.core.content.platforms import HERE
from mirror.core.content.source import Content, MemoryBody
from mirror.core.errors import NotFoundError
from mirror.core.oci import OCI_MANIFEST, Descriptor, Digest, Repository
from mirror.prefetch.layers import AGAIN_S, Layers

REPOSITORY = Repository("registry.test", "lib/app")
CONFIG, LAYER = Digest.of(b"config"), Digest.of(b"layer")


class Manifests:
    """A source that has only manifests."""

    def __init__(self):
        self.known = {}
        self.opened = 0

    def put(self, **document):
        data = json.dumps(document).encode()
        self.known[Digest.of(data)] = data
        return Digest.of(data)

    async def open(self, request):
        self.opened += 1
        if request.digest not in self.known:
            raise NotFoundError("it is not there")
        data = self.known[request.digest]
        return Content(Descriptor(OCI_MANIFEST, request.digest, len(data)), range(len(data)), MemoryBody(data), "peer")


def entry(digest, platform):
    system, architecture = platform.split("/")
    return {"digest": str(digest), "platform": {"os": system, "architecture": architecture}}


async def test_a_copy_has_the_manifest_for_this_platform_and_all_that_it_lists():
    source = Manifests()
    image = source.put(config={"digest": str(CONFIG)}, layers=[{"digest": str(LAYER)}])
    other = source.put(config={"digest": str(CONFIG)}, layers=[])
    index = source.put(manifests=[entry(other, "linux/other"), entry(image, HERE)])
    layers = Layers(source, lambda: 0.0)
    assert await layers.of(REPOSITORY, index) == {image, CONFIG, LAYER}
    opened = source.opened
    assert await layers.of(REPOSITORY, index) == {image, CONFIG, LAYER}
    assert source.opened == opened, "it never changes"
    assert await layers.of(REPOSITORY, image) == {image, CONFIG, LAYER}


async def test_an_image_for_other_platforms_has_nothing_to_copy():
    source = Manifests()
    index = source.put(manifests=[entry(Digest.of(b"other"), "linux/other")])
    assert await Layers(source, lambda: 0.0).of(REPOSITORY, index) == frozenset()


async def test_an_unavailable_manifest_is_looked_up_again_later():
    source = Manifests()
    now = 0.0
    layers = Layers(source, lambda: now)
    wanted = Digest.of(json.dumps({"layers": [{"digest": str(LAYER)}]}).encode())
    assert await layers.of(REPOSITORY, wanted) == frozenset()
    source.put(layers=[{"digest": str(LAYER)}])
    assert await layers.of(REPOSITORY, wanted) == frozenset()
    now = AGAIN_S
    assert await layers.of(REPOSITORY, wanted) == {wanted, LAYER}


async def test_a_manifest_that_no_node_holds_is_read_only_once_a_node_has_it():
    source = Manifests()
    foreign = {"digest": str(CONFIG), "urls": ["https://vendor.test/layer"]}
    image = source.put(layers=[{"digest": str(LAYER), "size": 7}, foreign])
    index = source.put(manifests=[entry(image, HERE)])
    layers = Layers(source, lambda: 0.0)
    for held in ([], [index], [index]):
        assert await layers.of_held(REPOSITORY, index, held.__contains__) is None
        assert source.opened == len(held)
    assert set(await layers.of_held(REPOSITORY, index, [index, image].__contains__)) == {image, LAYER}
    assert layers.sizes(index)[LAYER] == 7
