"""Small objects are fetched before the runtime requests them, but only a few."""

import asyncio

from mirror.core.errors import NotFoundError
from mirror.core.oci import Digest, Repository
from mirror.p2p.transfers.early import AHEAD, EARLY_BYTES_MAX, IMAGES_MAX, EarlyFetches, Image
from tests.waiting import until

SMALL, LARGE = 1000, EARLY_BYTES_MAX + 1


def name(number: int) -> Digest:
    return Digest("sha256", f"{number:064x}")


def image(*sizes: int) -> Image:
    return Image({name(number): size for number, size in enumerate(sizes)})


def test_small_objects_are_fetched_a_few_ahead_of_the_last_request() -> None:
    pulled = image(*[SMALL] * (AHEAD + 8))
    assert pulled.next() == [name(number) for number in range(AHEAD)]
    assert pulled.next() == []
    pulled.asked(name(0))
    assert pulled.next() == [name(AHEAD)]
    pulled.asked(name(4))
    pulled.asked(name(1))
    assert pulled.next() == [name(number) for number in range(AHEAD + 1, AHEAD + 5)]


def test_nothing_is_fetched_beyond_the_large_layers_that_keep_a_runtime_busy() -> None:
    pulled = image(SMALL, LARGE, LARGE, SMALL, LARGE, SMALL)
    assert pulled.next() == [name(0), name(3)]
    pulled.asked(name(1))
    assert pulled.next() == [name(5)]


def test_an_object_that_the_client_has_requested_is_not_fetched() -> None:
    pulled = image(SMALL, SMALL, SMALL)
    pulled.asked(name(2))
    assert pulled.next() == []
    pulled.asked(name(7))
    assert pulled.next() == []


async def test_a_failed_early_fetch_is_left_to_the_client() -> None:
    asked = []

    async def fetch(digest: Digest) -> None:
        asked.append(digest)
        raise NotFoundError("nobody has it")

    early, repository = EarlyFetches(), Repository("registry.test", "lib/app")
    early.expect(repository, {name(0): SMALL, name(1): SMALL}, fetch)
    await asyncio.sleep(0)
    early.asked(repository, name(0), fetch)
    await asyncio.sleep(0)
    await early.aclose()
    assert asked == [name(0), name(1)]


async def test_the_number_of_remembered_images_is_limited() -> None:
    early, fetched = EarlyFetches(), []

    async def fetch(digest: Digest) -> None:
        fetched.append(digest)

    many = {name(number): SMALL for number in range(AHEAD + 1)}
    for number in range(IMAGES_MAX + 1):
        early.expect(Repository("registry.test", f"lib/app{number}"), many, fetch)
    await asyncio.sleep(0)
    await early.aclose()
    fetched.clear()
    for number in (0, 1):
        early.asked(Repository("registry.test", f"lib/app{number}"), name(0), fetch)
    await asyncio.sleep(0)
    assert fetched == [name(AHEAD)]
    await early.aclose()


async def test_a_node_fetches_few_objects_at_a_time_and_skips_those_requested_meanwhile() -> None:
    early, fetched, answered = EarlyFetches(), [], asyncio.Event()

    async def fetch(digest: Digest) -> None:
        fetched.append(digest)
        await answered.wait()

    first, second = Repository("registry.test", "first"), Repository("registry.test", "second")
    early.expect(first, {name(number): SMALL for number in range(AHEAD)}, fetch)
    early.expect(second, {name(100): SMALL, name(101): SMALL}, fetch)
    await asyncio.sleep(0)
    assert len(fetched) == AHEAD
    early.asked(second, name(100), fetch)
    answered.set()
    await until(lambda: len(fetched) > AHEAD)
    assert fetched[AHEAD:] == [name(101)]
    await early.aclose()
