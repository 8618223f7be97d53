"""Which indexes a client gets that cannot return to the registry."""

import json
from dataclasses import replace

import pytest

from mirror.ci.indexes import WholeIndexes
from mirror.core.content.source import read_all
from mirror.core.errors import NotFoundError, OverQuotaError, UnavailableError
from mirror.core.oci import Digest, Kind
from tests.support.fakes import BLOB, FakeRegistry

DIGESTS = {name: Digest.of(name.encode()) for name in ("amd64", "arm64", "s390x")}
ENTRIES = [{"digest": str(digest), "platform": {"architecture": name}} for name, digest in DIGESTS.items()]
TEXT = json.dumps({"manifests": ENTRIES}).encode()
INDEX = replace(BLOB, kind=Kind.MANIFEST, reference=Digest.of(TEXT), all_or_nothing=True)
LIMIT, DOWN = OverQuotaError("429"), UnavailableError("down")


class Manifests(FakeRegistry):
    """The index and its manifests, behind a job agent in a cluster of amd64 and arm64 nodes."""

    def __init__(self, **errors) -> None:
        super().__init__(objects=dict.fromkeys(DIGESTS.values(), b"{}") | {INDEX.digest: TEXT})
        self.errors = {DIGESTS[name]: error for name, error in errors.items()}
        self.source = WholeIndexes(self, lambda: ["linux/amd64", "linux/arm64"])

    async def open(self, request):
        if error := self.errors.get(request.digest):
            raise error
        return await super().open(request)

    async def serves(self, request=INDEX) -> bool:
        try:
            return await read_all((await self.source.open(request)).body, 1000) == self.objects[request.digest]
        except UnavailableError:
            return False


@pytest.mark.parametrize(
    ("errors", "is_served"),
    [
        ({"s390x": LIMIT}, True),
        ({"arm64": LIMIT}, False),
        ({"arm64": DOWN}, True),
        ({"amd64": DOWN, "arm64": DOWN}, False),
        ({"amd64": NotFoundError(), "arm64": NotFoundError()}, True),
    ],
)
async def test_an_index_is_refused_if_the_registry_may_do_better_for_a_nodes_platform(errors, is_served) -> None:
    assert await Manifests(**errors).serves() == is_served
    assert await Manifests(**errors).serves(replace(INDEX, user_agent="docker/20.10"))


async def test_other_platforms_cost_no_pull() -> None:
    manifests = Manifests()
    await manifests.serves()
    assert {each.digest for each in manifests.opened} == {INDEX.digest, DIGESTS["amd64"], DIGESTS["arm64"]}


async def test_the_retry_of_a_job_for_another_platform_is_refused_until_the_limit_ends() -> None:
    manifests = Manifests(s390x=LIMIT)
    assert not await manifests.serves(INDEX.by_digest(DIGESTS["s390x"]))
    assert not await manifests.serves()
    manifests.errors.clear()
    assert await manifests.serves()
