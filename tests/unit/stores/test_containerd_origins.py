"""containerd's labels name an object's repositories without their ports, and no other registry takes their place."""

import json
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from mirror.core.oci import OCI_MANIFEST, Digest, Repository
from mirror.p2p.cluster.links import Links
from mirror.stores.containerd.names import SOURCE_LABEL
from mirror.stores.containerd.origins import EXACT_LABEL, LIST_FROM_OBJECTS, DefaultPorts, label_origins, read_origins
from tests.support.gating import lone_node

PLAIN, PORTED, TENANTS = (Repository(f"corp.test{port}", "app") for port in ("", ":5000", ":6000"))
IPV6 = Repository("[fd00::7]:5000", "app")
PULLED = {f"{SOURCE_LABEL}corp.test": "app"}


@pytest.mark.parametrize(
    ("labels", "requested", "origins"),
    [
        pytest.param(PULLED, [], {PLAIN}, id="a direct pull from before the agent"),
        pytest.param(PULLED, [PORTED], {PORTED}, id="the port of a running pull"),
        pytest.param(PULLED, [PORTED, TENANTS], set(), id="two ports"),
        pytest.param(PULLED, [Repository("evil.test", "app")], {PLAIN}, id="a request is no origin"),
        pytest.param({}, [PORTED], set(), id="a request without a label"),
        pytest.param(PULLED | {f"{EXACT_LABEL}{PORTED}": "1"}, [TENANTS], {PORTED}, id="an exact label"),
        pytest.param({f"{SOURCE_LABEL}corp.test:5000": "app"}, [], {PORTED}, id="a spare copy"),
        pytest.param({f"{SOURCE_LABEL}fd00::7": "app"}, [IPV6], {IPV6}, id="an IPv6 address"),
        pytest.param({f"{SOURCE_LABEL}corp.test": "app,b"}, [PLAIN], {PLAIN}, id="a name that only listed it"),
        pytest.param(PULLED | {f"{EXACT_LABEL}{IPV6}": "1"}, [], {IPV6}, id="the same beside an exact label"),
        pytest.param({SOURCE_LABEL: "x", f"{SOURCE_LABEL}bad host": "x", EXACT_LABEL: "1"}, [], set(), id="malformed"),
    ],
)
def test_the_origins_of(labels, requested, origins):
    assert read_origins(labels, requested, lambda _: True) == origins


class Labelled:
    """A store with one manifest, which containerd has pulled without the agent."""

    def __init__(self, file, *, age_s=60) -> None:
        config = {"digest": str(Digest.of(b"{}")), "size": 2}
        file.write_text(json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": []}))
        self.digest = Digest.of(file.read_bytes())
        self.blob_file = lambda digest: file if digest == self.digest else file.with_name("missing")
        self.labels = dict(PULLED)
        self.created_at = SimpleNamespace(seconds=int(time.time() - age_s), nanos=0)
        self.ports = DefaultPorts()
        self.ports.has_all_images = True

    async def content_info(self, _namespace, digest):
        return SimpleNamespace(labels=self.labels, created_at=self.created_at) if digest == self.digest else None

    async def set_content_labels(self, namespace, digest, labels):
        self.labels |= labels
        return await self.content_info(namespace, digest)

    async def record_origins(self, listed):
        return await label_origins(self, "k8s.io", listed, {}, self.ports)


@pytest.mark.parametrize("is_read_first", [False, True])
@pytest.mark.parametrize("names", [[PORTED], [Repository(PORTED.registry, "b")], [PLAIN, PORTED], [PORTED, PLAIN]])
async def test_a_name_without_its_port_lasts_only_if_an_image_has_it(tmp_path, is_read_first, names):
    store = Labelled(tmp_path / "manifest")
    links = Links(lone_node(), store, lambda *_: True)
    if is_read_first:
        await links._update([], [store.digest])
    for name in names:
        await links._update([(name, store.digest)], [])
    assert set(links.here(store.digest)) == read_origins(store.labels, (), lambda _: True) == set(names)


@pytest.mark.parametrize("name", [PLAIN, PORTED])
async def test_an_object_of_a_running_direct_pull_has_no_origin_until_its_image_names_the_port(tmp_path, name):
    store = Labelled(tmp_path / "manifest", age_s=-60)
    assert await store.record_origins({store.digest: ()}) == {store.digest: set()}
    await store.record_origins({store.digest: [name]})
    assert await store.record_origins({store.digest: ()}) == {store.digest: {name}}


@pytest.mark.parametrize(
    ("images", "origins"),
    [([], {PLAIN}), ([IPV6, PLAIN], {PLAIN}), ([Repository(PORTED.registry, "b")], set()), (None, set())],
    ids=["no image", "other hosts' ports", "a port on that host", "before the images are read"],
)
async def test_an_old_object_is_from_the_default_port_only_if_no_image_names_another(tmp_path, images, origins):
    store = Labelled(tmp_path / "manifest")
    store.ports.has_all_images = images is not None
    for each in images or ():
        store.ports.note_image(each)
    assert await store.record_origins({store.digest: ()}) == {store.digest: origins}


async def test_an_object_that_is_deleted_while_it_is_labelled_gets_no_further_origin(tmp_path):
    store = Labelled(tmp_path / "manifest")
    store.set_content_labels = AsyncMock(return_value=None)
    assert await store.record_origins({store.digest: [IPV6]}) == {store.digest: {PLAIN}}


async def test_many_objects_are_listed_at_once_and_each_gets_the_origins_of_its_own_labels(tmp_path):
    store = Labelled(tmp_path / "manifest")
    new = SimpleNamespace(seconds=int(time.time() + 60), nanos=0)
    kinds = [
        (PULLED, store.created_at, [], {PLAIN}),
        (PULLED, new, [], set()),
        (PULLED, store.created_at, [PORTED], {PORTED}),
        ({f"{EXACT_LABEL}{TENANTS}": "1"}, store.created_at, [], {TENANTS}),
    ]
    objects = {Digest.of(b"%d" % number): kinds[number % len(kinds)] for number in range(LIST_FROM_OBJECTS + 1)}
    records = {
        digest: SimpleNamespace(digest=str(digest), labels=dict(labels), created_at=at)
        for digest, (labels, at, _, _) in objects.items()
    }

    async def list_content(_namespace):
        yield records.values()

    async def set_content_labels(_namespace, digest, labels):
        records[digest].labels |= labels
        return records[digest]

    store.list_content = list_content
    store.set_content_labels = set_content_labels
    objects.popitem()  # containerd also lists an object that nobody asked for
    found = await store.record_origins({digest: added for digest, (_, _, added, _) in objects.items()})
    assert found == {digest: origins for digest, (_, _, _, origins) in objects.items()}
    assert len(set(map(id, found.values()))) == len(kinds), "objects that are alike share their origins"
