"""The list of images, with sizes from this node's store and from members whose responses may be invalid."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from starlette.datastructures import QueryParams

from gossip import Config, Node
from gossip.state.or_set import Snapshot
from mirror.admin.api.image_sizes import answer_image_sizes, image_size
from mirror.admin.api.images import TRIES_MAX, Images
from mirror.core.content.platforms import HERE
from mirror.core.disk import DiskGuard
from mirror.core.oci import DOCKER_LIST, OCI_MANIFEST, Digest, Tag, parse_image_name
from mirror.p2p.cluster.index import Cluster
from mirror.p2p.cluster.keys import TagFact, TagKey, content_key, group_of, tag_group
from mirror.stores.oci_layout import OciLayout
from tests.page.thousand import EPOCH, learn

LAYER = {"digest": str(Digest.of(b"layer")), "size": 5000}
CONFIG = {"digest": str(Digest.of(b"config")), "size": 10}
IMAGE = {"mediaType": OCI_MANIFEST, "config": CONFIG, "layers": [LAYER, LAYER]}


def put(directory: Path, manifest: dict[str, Any]) -> Digest:
    """Put a manifest into a layout directory."""
    data = json.dumps({"schemaVersion": 2, **manifest}).encode()
    digest = Digest.of(data)
    (directory / "blobs" / "sha256").mkdir(parents=True, exist_ok=True)
    (directory / "blobs" / "sha256" / digest.hex).write_bytes(data)
    return digest


def tagged(name: str, digest: Digest) -> list[bytes]:
    """The index keys of a node that has an image."""
    repository, tag = parse_image_name(name)
    assert isinstance(tag, Tag)
    return sorted([TagKey(TagFact.STORED, 1, digest, tag_group(repository, tag)).key, content_key(digest)])


def node_with(*others: tuple[str, str, list[bytes]]) -> Node:
    """A node that knows other members by name and zone, and the keys that they hold."""
    node = Node(Config(name="node-a", zone="z1"), group_of=group_of)
    for name, zone, keys in others:
        learn(node, name, zone)
        node._replica.set.apply(Snapshot(name, EPOCH, len(keys), tuple(enumerate(keys, 1))))
        node._replica.lookup.outdated(name)
    return node


async def test_the_size_of_an_index_covers_only_the_images_in_the_store(tmp_path: Path) -> None:
    image = put(tmp_path, IMAGE)
    elsewhere = {"digest": str(Digest.of(b"for another platform")), "size": 500}
    index = put(tmp_path, {"mediaType": DOCKER_LIST, "manifests": [{"digest": str(image), "size": 400}, elsewhere]})
    empty = put(tmp_path, {"mediaType": DOCKER_LIST, "manifests": [elsewhere]})
    answer = answer_image_sizes(OciLayout(tmp_path, sys.maxsize, guard=DiskGuard()))
    asked = [("digest", str(each)) for each in (image, index, empty, Digest.of(b"not here"))]
    assert await answer(QueryParams(asked)) == {"sizes": {str(image): 5010, str(index): 5010}}


async def test_manifests_for_other_platforms_do_not_count(tmp_path: Path) -> None:
    here = put(tmp_path, IMAGE)
    other = put(tmp_path, {"mediaType": OCI_MANIFEST, "layers": [{"digest": str(Digest.of(b"x")), "size": 9}]})
    os, architecture = HERE.split("/")
    manifests = [
        {"digest": str(other), "size": 400, "platform": {"os": os, "architecture": "of-another-machine"}},
        {"digest": str(here), "size": 400, "platform": {"os": os, "architecture": architecture}},
    ]
    index = put(tmp_path, {"mediaType": DOCKER_LIST, "manifests": manifests})
    foreign = put(tmp_path, {"mediaType": DOCKER_LIST, "manifests": manifests[:1]})
    store = OciLayout(tmp_path, sys.maxsize, guard=DiskGuard())
    assert [await image_size(store, each) for each in (index, foreign)] == [5010, 9]


async def test_sizes_come_from_the_store_or_from_members_that_have_the_images(tmp_path: Path) -> None:
    here, there = put(tmp_path, IMAGE), Digest.of(b"there")
    node = node_with(("node-b", "z1", tagged("redis:7", there)), ("node-c", "z2", tagged("redis:7", there)))
    for key in tagged("nginx:1", here):
        node.add(key)
    asked: list[str] = []

    async def ask(name: str, path: str) -> dict[str, Any]:
        asked.append(name)
        return {"sizes": {str(there): 77}}

    images = Images(node, Cluster(node), OciLayout(tmp_path, sys.maxsize, guard=DiskGuard()), ask, list)
    for _ in range(2):
        assert await images.answer(QueryParams()) == {
            "images": [
                {
                    "name": "docker.io/library/nginx:1",
                    "digest": str(here),
                    "size": 5010,
                    "nodes": 1,
                    "zones": 1,
                    "here": True,
                    "pushed": False,
                },
                {
                    "name": "docker.io/library/redis:7",
                    "digest": str(there),
                    "size": 77,
                    "nodes": 2,
                    "zones": 2,
                    "here": False,
                    "pushed": False,
                },
            ],
            "left_out": 0,
        }
    assert len(asked) == 1, "it is asked once"


@pytest.mark.parametrize(
    ("answer", "most"),
    [
        ({}, 1),
        ({"sizes": []}, 1),
        ({"sizes": {}}, TRIES_MAX),
        ({"sizes": {str(Digest.of(b"there")): -1}}, TRIES_MAX),
        ({"sizes": {str(Digest.of(b"there")): 2**64}}, TRIES_MAX),
        ({"sizes": {str(Digest.of(b"there")): "large"}}, TRIES_MAX),
    ],
)
async def test_requests_for_an_unknown_size_are_limited(tmp_path: Path, answer: dict[str, Any], most: int) -> None:
    node = node_with(("node-b", "z1", tagged("redis:7", Digest.of(b"there"))))
    asked: list[str] = []

    async def ask(name: str, path: str) -> dict[str, Any]:
        asked.append(name)
        return answer

    images = Images(node, Cluster(node), OciLayout(tmp_path, sys.maxsize, guard=DiskGuard()), ask, list)
    for _ in range(3):
        listed = await images.answer(QueryParams())
        assert isinstance(listed, dict)
        assert [each["size"] for each in listed["images"]] == [None]
    assert len(asked) == most
