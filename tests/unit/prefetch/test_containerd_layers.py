"""Writing layers into containerd before its own pull, with fakes of containerd and the agent's client."""

import asyncio
import json

import pytest

from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, Tag, parse_image_name
from mirror.prefetch.containerd_layers import chain_ids, put_layers
from mirror.prefetch.job_control import JobControl
from mirror.prefetch.own_client import Manifest

LAYERS = [b"%d" % number * 100 for number in range(5)]
BASE, TOP = (f"sha256:{digit * 64}" for digit in "ab")
CONFIG = json.dumps({"rootfs": {"diff_ids": [BASE, TOP]}}).encode()


def described(data):
    return {"digest": str(Digest.of(data)), "size": len(data)}


MANIFEST = json.dumps({"config": described(CONFIG), "layers": list(map(described, LAYERS))}).encode()


class Containerd:
    """A containerd that takes a moment to commit each object."""

    def __init__(self, snapshotters=("native", "overlayfs"), unpacked=0):
        self._snapshotters = list(snapshotters)
        self._unpacked = unpacked
        self.written = []
        self.committing = 0

    async def snapshotters(self):
        return self._snapshotters

    async def unpacked(self, namespace, snapshotter, chain):
        assert chain == chain_ids(CONFIG)
        return self._unpacked if snapshotter == "overlayfs" else 0

    async def write(self, namespace, lease, new, read):
        data = b"".join([chunk async for chunk in read(0)])
        assert (Digest.of(data), len(data)) == (new.digest, new.size)
        assert new.labels == {"containerd.io/distribution.source.registry.test": "lib/app"}
        self.committing += 1
        await asyncio.sleep(0.01)
        self.committing -= 1
        self.written.append(new.ref)


class Client:
    """Serves the image, except for the objects that it `lacks`."""

    repository = parse_image_name("registry.test/lib/app:v1")[0]

    def __init__(self, containerd, lacks=()):
        self._objects = {Digest.of(data): data for data in (CONFIG, *LAYERS) if data not in lacks}
        self._containerd = containerd
        self._reading = 0
        self.meanwhile = 0

    async def manifests(self, reference):
        return [Manifest("manifest", Digest.of(MANIFEST), MANIFEST)]

    async def read(self, digest, start=0):
        if digest not in self._objects:
            raise UnavailableError("no source gives it now")
        self._reading += 1
        assert self._reading == 1, "one at a time"
        await asyncio.sleep(0.001)
        self.meanwhile += self._containerd.committing
        yield self._objects[digest]
        self._reading -= 1


async def put(containerd, client):
    await put_layers(containerd, "k8s.io", "lease", client, Tag("v1"), control=JobControl(), unpacking=None)


def refs(layers):
    return [f"layer-{Digest.of(data)}" for data in layers]


async def test_one_layer_is_read_at_a_time_while_the_previous_one_is_committed():
    containerd = Containerd()
    client = Client(containerd)
    await put(containerd, client)
    others = [f"manifest-{Digest.of(MANIFEST)}", f"config-{Digest.of(CONFIG)}"]
    assert containerd.written == others + refs(LAYERS)
    assert client.meanwhile


async def test_layers_that_are_already_unpacked_are_skipped():
    containerd = Containerd(unpacked=2)
    await put(containerd, Client(containerd))
    assert containerd.written[2:] == refs(LAYERS[2:])


async def test_an_unavailable_layer_fails_the_fetch():
    containerd = Containerd()
    with pytest.raises(UnavailableError, match="no source"):
        await put(containerd, Client(containerd, lacks=LAYERS[1:2]))
    assert set(containerd.written[2:]) < set(refs(LAYERS))


async def test_nothing_is_fetched_for_a_lazy_snapshotter():
    containerd = Containerd(["overlayfs", "stargz"])
    await put(containerd, None)
    assert containerd.written == []


def test_chain_ids_follow_the_specification():
    assert chain_ids(CONFIG) == [BASE, str(Digest.of(f"{BASE} {TOP}".encode()))]
    assert chain_ids(b"{}") == chain_ids(b"[]") == chain_ids(b'{"rootfs": 1}') == []
