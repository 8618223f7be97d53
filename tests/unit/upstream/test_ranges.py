"""A large blob comes over several connections where that is faster, and in one stream wherever ranges do harm.

The sockets are real and the clock is simulated, so rates do not depend on the machine.
"""

import asyncio
import base64
import random
import time
from contextlib import aclosing, asynccontextmanager
from itertools import count

import pytest

from mirror.core.content.resuming import resuming
from mirror.core.content.source import Request, read_chunks
from mirror.core.errors import UnavailableError
from mirror.core.oci import ByteRange, Digest, Kind, Repository
from mirror.upstream import ranges
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.ranged_registry import RangedRegistry, Reply
from tests.support.simulated_time import run
from tests.support.upstreams import upstream_of

BLOB = random.Random(1).randbytes(48_000_000)
DIGEST = Digest.of(BLOB)
RATE = 2_000_000
ONE_STREAM_S = len(BLOB) / RATE
NAME = "registry.test"


@pytest.fixture(autouse=True)
def no_wall_clock(monkeypatch):
    monkeypatch.setattr("mirror.core.content.socket_to_file.to_tick", lambda period_s: period_s)


@pytest.fixture(autouse=True)
def smaller_blobs(monkeypatch):
    monkeypatch.setattr(ranges, "BLOB_BYTES_MIN", 32_000_000)


@asynccontextmanager
async def downloading_from(registry, *, as_mirror=False, **options):
    async with registry.running():
        endpoints = (Endpoint(registry.url), Endpoint(f"{registry.url}/unused"))[: 1 + as_mirror]
        async with upstream_of(
            Registries({NAME: endpoints, "store.test": (Endpoint(registry.store_url),)}), **options
        ) as upstream:
            yield upstream
            assert upstream._downloads.free_bytes == ranges.MEMORY_BYTES
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def read(upstream, *, token=None, part=None, resumes=False, reader_rate=None, in_ranges=False):
    """Check every byte, and return the seconds that they took."""
    clock = asyncio.get_running_loop().time
    login = token and f"Bearer {token}"
    request = Request(Repository(NAME, "app"), Kind.BLOB, DIGEST, part, authorization=login, in_ranges=in_ranges)
    began, content = clock(), await upstream.open(request)
    body, position = (resuming(upstream, request, content) if resumes else content).body, content.positions.start
    async with aclosing(body), aclosing(read_chunks(body)) as chunks:
        async for chunk in chunks:
            is_right = BLOB.startswith(chunk, position)
            assert is_right, position
            assert upstream._downloads.free_bytes >= 0
            position += len(chunk)
            if reader_rate:
                await asyncio.sleep(len(chunk) / reader_rate)
    assert position == (part.resolve(len(BLOB)).stop if part else len(BLOB))
    return clock() - began


def download(registry, *, times=1, upstream=None, **options):
    async def scene():
        async with downloading_from(registry, **(upstream or {})) as source:
            return max([await read(source, token=registry.token, **options) for _ in range(times)])

    return run(scene())


def on_ranges(change, numbers=range(1000)):
    """Apply `change` to the replies to some range requests, which are numbered from 0."""
    counter = count()

    async def apply(reply):
        if reply.part and next(counter) in numbers and (waiting := change(reply)):
            await waiting

    return apply


def ignored(reply: Reply):
    reply.status, reply.body = 200, memoryview(BLOB)
    del reply.headers["Content-Range"]


def shortened(reply: Reply):
    reply.body = reply.body[:1000]
    reply.headers["Content-Range"] = f"bytes {reply.part.first}-{reply.part.first + 999}/{len(BLOB)}"


def from_the_start(reply: Reply):
    reply.body = memoryview(BLOB)[: len(reply.body)]


def too_long(reply: Reply):
    reply.body = memoryview(BLOB)


def cut(reply: Reply):
    reply.cut_at = len(reply.body) // 2


def throttled(reply: Reply):
    reply.rate = RATE / 40


def held_back(_: Reply):
    return asyncio.sleep(60)


def status(code):
    def change(reply: Reply):
        reply.status, reply.headers, reply.body = code, {}, b""

    change.__name__ = str(code)
    return change


def test_a_blob_comes_sooner_with_one_request_to_the_registry_and_reused_connections():
    registry, counted = RangedRegistry(BLOB, RATE, token="secret"), []
    assert download(registry, upstream={"fetched": lambda _, size: counted.append(size)}) < ONE_STREAM_S / 4
    assert registry.api_requests == 1
    assert registry.connections <= 18 < len(registry.parts)
    assert len(BLOB) < sum(counted) <= registry.sent < 1.02 * len(BLOB)
    assert "Authorization" not in registry.store_headers


def test_the_rest_of_a_blob_comes_sooner_too():
    assert download(RangedRegistry(BLOB, RATE), part=ByteRange(5_000_001)) < ONE_STREAM_S / 4


def test_a_range_with_an_end_stays_one_request():
    registry, part = RangedRegistry(BLOB, RATE), ByteRange(77, 40_000_000)
    download(registry, part=part)
    assert registry.parts == [part]


def test_a_distant_server_gains_too():
    assert download(RangedRegistry(BLOB, RATE, change=lambda _: asyncio.sleep(0.15))) < ONE_STREAM_S / 3


@pytest.mark.parametrize("cap", [1, 3])
def test_the_setting_caps_the_connections(cap):
    took_s = download(RangedRegistry(BLOB, RATE), upstream={"connections_max": cap})
    assert 0.99 < took_s / (ONE_STREAM_S / cap) < 1.2


@pytest.mark.slow
@pytest.mark.parametrize("layers", [1, 3])
def test_a_full_link_goes_back_to_one_stream_for_each_layer(layers):
    registry = RangedRegistry(BLOB, 2 * RATE * layers, one_link=True)

    async def scene():
        async with downloading_from(registry) as upstream:
            return max(await asyncio.gather(*(read(upstream) for _ in range(layers))))

    assert run(scene()) < 1.02 * ONE_STREAM_S / 2
    assert registry.sent < 1.02 * layers * len(BLOB)
    assert len(registry.parts) < 16 * layers, "two short trials"


def test_connections_that_only_take_the_link_from_peers_are_given_up():
    registry = RangedRegistry(BLOB, RATE)

    def rest_of_the_link():
        return int(20 * RATE * asyncio.get_running_loop().time()) - registry.sent

    assert download(registry, upstream={"peer_bytes": rest_of_the_link}) > 0.7 * ONE_STREAM_S


def test_a_slow_reader_gets_one_stream():
    registry = RangedRegistry(BLOB, RATE)
    download(registry, reader_rate=RATE * 0.99)
    assert registry.parts == [None]


@pytest.mark.slow
def test_layers_share_the_memory(monkeypatch):
    monkeypatch.setattr(ranges, "MEMORY_BYTES", 12 * 2**20)

    async def scene():
        async with downloading_from(RangedRegistry(BLOB, RATE)) as upstream:
            return await asyncio.gather(*(read(upstream) for _ in range(3)))

    assert max(run(scene())) < ONE_STREAM_S / 2


@pytest.mark.slow
@pytest.mark.parametrize("fault", [ignored, shortened, from_the_start, too_long, held_back, status(429), status(416)])
def test_a_server_without_usable_ranges_keeps_its_first_stream_and_is_not_asked_again(fault, caplog):
    registry = RangedRegistry(BLOB, RATE, change=on_ranges(fault))

    async def scene():
        async with downloading_from(registry) as upstream:
            await read(upstream)
            assert registry.parts.count(None) == 1
            assert registry.sent < 1.1 * len(BLOB)
            registry.parts.clear()
            await read(upstream)

    run(scene())
    assert registry.parts == [None]
    assert caplog.text.count(f"layers from {NAME} use one connection") == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", [ignored, shortened, status(429), status(403)])
def test_a_blob_is_completed_if_ranges_stop_working_in_its_middle(fault):
    registry = RangedRegistry(BLOB, RATE, change=on_ranges(fault, range(10, 1000)))
    download(registry)
    assert len(registry.parts) < 25


def test_one_stream_continues_after_a_429():
    registry = RangedRegistry(BLOB, RATE, change=on_ranges(status(429), [10]))
    download(registry)
    assert registry.parts[-1] == ByteRange(registry.parts[11].first, len(BLOB) - 1)
    assert registry.sent < 1.03 * len(BLOB)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [cut, status(500), held_back])
def test_ranges_are_used_again_after_one_has_failed(fault):
    assert download(RangedRegistry(BLOB, RATE, change=on_ranges(fault, [5])), resumes=True) < ONE_STREAM_S * 0.6


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_faults_never_change_a_byte(seed):
    chance = random.Random(seed)
    faults = [cut, cut, ignored, shortened, held_back, status(403), status(429), status(503)]

    def any_fault(reply):
        return chance.choice(faults)(reply)

    change = on_ranges(any_fault, chance.sample(range(20), 4))
    download(RangedRegistry(BLOB, RATE, change=change), resumes=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("redirects", "in_ranges", "connections", "rule", "is_split"),
    [
        (True, False, None, None, True),
        (False, False, None, None, False),
        (False, True, None, None, True),
        (False, False, 4, None, True),
        (False, False, None, True, True),
        (True, True, 4, False, False),
        (True, True, 1, True, False),
    ],
)
def test_ranges_are_used_only_where_they_are_cheap_or_wanted(redirects, in_ranges, connections, rule, is_split):
    registry = RangedRegistry(BLOB, RATE, redirects=redirects)
    download(registry, upstream={"connections_max": connections, "ranges_rule": {NAME: rule}.get}, in_ranges=in_ranges)
    assert (len(registry.parts) > 1) == is_split


@pytest.mark.slow
@pytest.mark.parametrize("redirects", [True, False])
def test_a_configured_mirror_gets_ranges_only_if_it_redirects(redirects):
    registry = RangedRegistry(BLOB, RATE, redirects=redirects)
    download(registry, upstream={"as_mirror": True})
    assert (len(registry.parts) > 1) == redirects


@pytest.mark.slow
@pytest.mark.parametrize(("path", "is_split"), [("/downloads/abc", True), ("/cache/v2/app/blobs/sha256:abc", False)])
def test_a_redirect_on_the_same_host_gets_ranges_if_it_leaves_the_registry_api(path, is_split):
    registry = RangedRegistry(BLOB, RATE, own_path=path)
    download(registry)
    assert (len(registry.parts) > 1) == is_split


def test_a_server_that_does_not_accept_ranges_gets_one_request():
    async def change(reply):
        reply.headers["Accept-Ranges"] = "none"

    registry = RangedRegistry(BLOB, RATE, change=change)
    download(registry, upstream={"connections_max": 4})
    assert registry.parts == [None]


@pytest.mark.slow
@pytest.mark.parametrize("numbers", [[0], [5], [5, 6, 20], range(3, 1000, 10)])
def test_the_rest_of_a_range_that_lags_is_requested_again(numbers):
    registry = RangedRegistry(BLOB, RATE, change=on_ranges(throttled, numbers))
    assert download(registry) < ONE_STREAM_S / 2
    assert registry.sent < 1.03 * len(BLOB)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "rate"), [(0, RATE / 20), (8, RATE / 20), (8, RATE / 100)])
def test_a_download_whose_ranges_are_slower_than_its_stream_returns_to_one_stream(first, rate):
    def throttle_ranges(reply):
        if reply.part.last < len(BLOB) - 1:
            reply.rate = rate

    registry = RangedRegistry(BLOB, RATE, change=on_ranges(throttle_ranges, range(first, 1000)))
    assert download(registry) < 1.25 * ONE_STREAM_S + 2
    assert registry.sent < 1.1 * len(BLOB)


@pytest.mark.slow
def test_ranges_are_kept_when_they_slow_down_because_peers_take_the_link(caplog):
    caplog.set_level("INFO")
    registry = RangedRegistry(BLOB, RATE)

    def slow_down(_):
        registry.rate = RATE / 20

    def peer_bytes():
        return 0 if registry.rate == RATE else int(20 * RATE * asyncio.get_running_loop().time())

    registry.change = on_ranges(slow_down, [20])
    download(registry, upstream={"peer_bytes": peer_bytes})
    assert "slower than one stream" not in caplog.text
    assert registry.sent < 1.05 * len(BLOB)


def expiring(registry, *, token, numbers=(10, 30)):
    def expire(_):
        registry.signature += 1
        registry.token += "x" * token

    registry.change = on_ranges(expire, numbers)
    return registry


def test_an_expired_url_is_renewed_once_for_all_connections():
    registry = expiring(RangedRegistry(BLOB, RATE, token="t", is_public=False), token=False)
    assert download(registry) < ONE_STREAM_S / 4
    assert registry.api_requests == 3


def test_urls_that_work_only_once_lead_back_to_one_stream():
    registry = expiring(RangedRegistry(BLOB, RATE, token="t"), token=False, numbers=range(1000))
    download(registry)
    assert registry.api_requests < 8


@pytest.mark.slow
@pytest.mark.parametrize("redirects", [True, False])
def test_an_expired_token_for_a_public_image_is_replaced(redirects):
    registry = expiring(RangedRegistry(BLOB, RATE, token="t", redirects=redirects), token=True)
    assert download(registry, in_ranges=True) < ONE_STREAM_S / 4


def test_an_expired_token_for_a_private_image_is_left_to_the_runtime():
    with pytest.raises(UnavailableError, match="token has expired"):
        download(expiring(RangedRegistry(BLOB, RATE, token="t", is_public=False), token=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "is_split"),
    [("", False), ("&Expires=1000", False), ("&X-Amz-Expires=1000", True), ("&Expires=99999999999&a=b", True)],
)
def test_a_token_that_is_about_to_expire_is_used_for_one_stream_unless_the_url_outlives_it(query, is_split):
    claims = base64.urlsafe_b64encode(b'{"exp": %d}' % (time.time() + 5)).decode()
    registry = RangedRegistry(BLOB, RATE, token=f"a.{claims}.c", query=query)
    download(registry)
    assert (len(registry.parts) > 1) == is_split


@pytest.mark.parametrize("after_s", [0.3, 0.6, 0.9, 2.0])
def test_a_cancelled_download_leaves_no_memory_task_or_response(after_s):
    async def scene():
        async with downloading_from(registry := RangedRegistry(BLOB, RATE)) as upstream:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(read(upstream), after_s)
            await asyncio.sleep(0.2)
            assert registry.sending == 0

    run(scene())
