"""Parsing the objects that a manifest lists, and skipping invalid entries."""

import json
import tracemalloc

import pytest

from mirror.core.content.manifest import Listed, listed
from mirror.core.oci import MANIFEST_BYTES_MAX, OCI_MANIFEST, Digest, Kind, manifest_media_type

LAYER, CONFIG = Digest.of(b"layer"), Digest.of(b"config")


def test_an_image_lists_blobs_and_an_index_manifests() -> None:
    image = {"config": {"digest": str(CONFIG), "size": 7}, "layers": [{"digest": str(LAYER), "size": 9}]}
    assert listed(json.dumps(image).encode()) == [
        Listed(Kind.BLOB, CONFIG, 7, elsewhere=False),
        Listed(Kind.BLOB, LAYER, 9, elsewhere=False),
    ]
    index = {"manifests": [{"digest": str(LAYER), "size": 9}], "layers": 7}
    assert listed(json.dumps(index).encode()) == [Listed(Kind.MANIFEST, LAYER, 9, elsewhere=False)]


def test_an_object_with_urls_is_marked_as_elsewhere() -> None:
    layers = [{"digest": str(LAYER), "urls": ["https://elsewhere"]}, {"digest": str(CONFIG)}, {"digest": 5}, None]
    assert [(each.digest, each.elsewhere) for each in listed(json.dumps({"layers": layers}).encode())] == [
        (LAYER, True),
        (CONFIG, False),
    ]


@pytest.mark.parametrize(
    "document", [b"", b"{", b"[]", b'{"layers": 7}', b'{"layers": [7, {}]}', b'{"config": {"digest": "x", "size": 1}}']
)
def test_an_invalid_manifest_lists_nothing(document: bytes) -> None:
    assert listed(document) == []


@pytest.mark.parametrize("size", [-1, 0, "1", None, 1.5])
def test_an_invalid_size_is_none(size: object) -> None:
    document = json.dumps({"layers": [{"digest": str(LAYER), "size": size}]}).encode()
    assert [each.size for each in listed(document)] == [None]


@pytest.mark.slow
@pytest.mark.parametrize("entry", [b"{}", b"[]", b"0", b"[" * 500 + b"]" * 500], ids=["{}", "[]", "0", "nested"])
def test_a_manifest_of_very_many_entries_is_not_parsed(entry: bytes) -> None:
    entries = b",".join([entry] * (4_000_000 // (len(entry) + 1)))
    data = b'{"config":{"digest":"%b"},"layers":[%b]}' % (str(CONFIG).encode(), entries)
    tracemalloc.start()
    try:
        assert (listed(data), manifest_media_type(data)) == ([], None)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_the_limit_is_above_what_real_descriptors_can_fill() -> None:
    layer = {"mediaType": "application/x", "digest": str(LAYER), "size": 1, "annotations": {"title": "a.bin"}}
    count = MANIFEST_BYTES_MAX // len(json.dumps(layer, separators=(",", ":")))
    data = json.dumps({"config": {}, "layers": [layer] * count}).encode()
    assert (len(listed(data)), manifest_media_type(data)) == (count, OCI_MANIFEST)


def test_a_digest_that_is_a_deeply_nested_list_is_left_out() -> None:
    assert listed(b'{"config": {"digest": ' + b"[" * 1015 + b"]" * 1015 + b"}}") == []
