"""Which objects of a mixed repository a client without a password gets in an outage. Time is simulated."""

import json
from types import SimpleNamespace

import pytest

from mirror.core.content.source import MemoryBody, Request
from mirror.core.oci import Kind
from mirror.pull.access.open_images import OpenImages
from tests.unit.pull.access.credentialed_node import APP, A, B, C, CredentialedNode

pytestmark = pytest.mark.simulated_time

IMAGE = Request(APP, Kind.MANIFEST, A)
LAYER = Request(APP, Kind.BLOB, B)
DATA = json.dumps({"layers": [{"mediaType": "a/layer", "digest": str(B), "size": 1}]}).encode()


class MixedRepository(CredentialedNode):
    """Every object reads as a manifest that lists `LAYER`."""

    def __init__(self):
        super().__init__()
        self.read = []
        self.images = OpenImages(self.open, SimpleNamespace(open=self._read))

    async def _read(self, request):
        self.read.append(request.digest)
        return SimpleNamespace(body=MemoryBody(DATA))


async def test_an_open_image_admits_only_its_own_layers_and_only_while_it_is_open():
    node = MixedRepository()
    await node.hear((A, True))
    assert not await node.images.continues(LAYER)
    assert await node.images.begin(IMAGE)
    assert await node.images.continues(LAYER)
    assert not await node.images.continues(Request(APP, Kind.BLOB, C))
    assert node.read == [A]
    await node.hear((A, False))
    assert not await node.images.continues(LAYER)


async def test_a_blob_begins_no_pull():
    node = MixedRepository()
    await node.hear((A, True))
    assert not await node.images.begin(Request(APP, Kind.BLOB, A))


async def test_a_manifest_that_an_open_index_lists_stays_admitted_without_an_answer_of_its_own():
    node = MixedRepository()
    await node.hear((A, True))
    listed = Request(APP, Kind.MANIFEST, B)
    assert await node.images.begin(IMAGE)
    assert not await node.images.begin(listed)
    assert await node.images.continues(listed)
