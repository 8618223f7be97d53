"""A store's inventory of an image reports what is really present, whatever the manifests list."""

import json
from functools import cache
from itertools import combinations
from pathlib import Path

import pytest

from mirror.core.content.platforms import HERE
from mirror.core.oci import JSON_VALUES_MAX, Digest
from mirror.stores.inventory import take_inventory

OWN = dict(zip(("os", "architecture", "variant"), HERE.split("/"), strict=False))
FOREIGN = {"os": "linux", "architecture": "mips"}


class Blobs:
    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def add(self, document, *, present=True):
        data = json.dumps(document).replace('"DEEP"', "[" * 1015 + "]" * 1015).encode()
        if present:
            (self.directory / Digest.of(data).hex).write_bytes(data)
        return {"digest": str(Digest.of(data))}

    def image(self, platform, *, layer=True, present=True):
        document = {"config": self.add(platform), "layers": [self.add([platform], present=layer)]}
        return self.add(document, present=present) | {"platform": platform}

    def inventory(self, root):
        return take_inventory(Digest.parse(root["digest"]), lambda digest: self.directory / digest.hex)[:2]


@pytest.fixture
def blobs(tmp_path: Path) -> Blobs:
    return Blobs(tmp_path)


def test_an_image_has_the_platform_of_its_configuration_and_needs_its_layers(blobs: Blobs) -> None:
    assert blobs.inventory(blobs.image(FOREIGN)) == (("linux/mips",), True)
    assert blobs.inventory(blobs.image(OWN, layer=False)) == ((HERE,), False)


def test_an_index_counts_only_for_the_platforms_whose_images_are_there(blobs: Blobs) -> None:
    attestation = blobs.image({"os": "unknown", "architecture": "unknown"})
    entries = [blobs.image(OWN, present=False), blobs.image(FOREIGN), attestation]
    assert blobs.inventory(blobs.add({"manifests": entries})) == (("linux/mips",), True)


def test_an_index_is_incomplete_without_the_layers_for_this_machine(blobs: Blobs) -> None:
    entries = [blobs.image(OWN, layer=False), blobs.image(FOREIGN)]
    assert blobs.inventory(blobs.add({"manifests": entries})) == (("linux/mips",), False)


def test_an_artifact_runs_anywhere_and_a_layer_with_a_url_need_not_be_there(blobs: Blobs) -> None:
    layer = blobs.add("elsewhere", present=False) | {"urls": ["https://layers.test/1"]}
    assert blobs.inventory(blobs.add({"config": blobs.add({}), "layers": [layer]})) == ((), True)


@pytest.mark.parametrize("architecture", ["a b", "a,b", "\n", "å", "x" * 999])
def test_a_platform_that_cannot_be_published_runs_nowhere(blobs: Blobs, architecture: str) -> None:
    assert blobs.inventory(blobs.image({"architecture": architecture}))[0] == ("unknown/unknown",)


def test_a_configuration_with_too_many_values_is_not_parsed(blobs: Blobs) -> None:
    config = blobs.add(FOREIGN | {"history": [{}] * JSON_VALUES_MAX})
    assert blobs.inventory(blobs.add({"config": config})) == ((), True)


def test_an_index_may_list_an_image_twice_with_deeply_nested_values(blobs: Blobs) -> None:
    entry = {"other": "DEEP"} | blobs.image(OWN)
    assert blobs.inventory(blobs.add({"manifests": [entry | {"platform": FOREIGN}, entry]}))[1]


def test_a_nested_index_counts_as_the_images_in_it(blobs: Blobs) -> None:
    inner = blobs.add({"manifests": [blobs.image(OWN, layer=False), blobs.image(FOREIGN)]})
    assert blobs.inventory(blobs.add({"manifests": [inner]})) == (("linux/mips",), False)
    inner = blobs.add({"manifests": [blobs.image(OWN), blobs.image({"architecture": "s390x"}, present=False)]})
    assert blobs.inventory(blobs.add({"manifests": [inner]})) == ((HERE,), True)


def test_an_image_whose_manifest_cannot_be_read_is_incomplete(blobs: Blobs) -> None:
    assert blobs.inventory(blobs.image(OWN, present=False)) == ((), False)
    image = blobs.image(OWN)
    (blobs.directory / Digest.parse(image["digest"]).hex).write_bytes(b"")
    assert blobs.inventory(image) == ((), False)


@pytest.mark.parametrize("is_index", [False, True])
def test_only_a_decisive_part_changes_an_inventory(blobs: Blobs, *, is_index: bool) -> None:
    layers = [blobs.add(size) | {"size": size} for size in (2, 3, 1)]
    image = blobs.add({"config": blobs.add(OWN), "layers": layers}) | {"platform": OWN}
    root = Digest.parse((blobs.add({"manifests": [image, blobs.image(FOREIGN)]}) if is_index else image)["digest"])

    @cache
    def without(missing: frozenset[Digest]):
        return take_inventory(root, lambda digest: blobs.directory / ("none" if digest in missing else digest.hex))

    parts = without(frozenset()).parts
    for missing in (frozenset(some) for count in range(4) for some in combinations(parts, count)):
        for part in parts - without(missing).decisive:
            before, after = without(missing), without(missing ^ {part})
            assert (after.platforms, after.complete) == (before.platforms, before.complete)
    digests = frozenset(Digest.parse(each["digest"]) for each in layers)
    assert without(digests).decisive & digests == {Digest.parse(layers[1]["digest"])}
