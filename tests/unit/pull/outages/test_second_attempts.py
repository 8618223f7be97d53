"""Behind a cache that refuses the agent, a tag gets its last known image only after the runtime has failed too."""

from __future__ import annotations

import asyncio
import ssl
from dataclasses import replace

import pytest

from mirror.p2p.cluster.keys import TagStatus
from mirror.pull.outages.second_attempts import KEEP_S, WAIT_S_MAX
from mirror.pull.outages.verdict import Result
from mirror.pull.policy import Refused
from mirror.upstream.challenge import NO_LOGIN
from tests.unit.pull.moving_tag import NEW, OLD, V1
from tests.unit.pull.outages.world import FOREVER, LEFT, REGISTRY, World, play

CONTAINERD = replace(V1, user_agent="containerd/2.1.9")


def certificate_error(code: int) -> ssl.SSLCertVerificationError:
    error = ssl.SSLCertVerificationError("certificate verify failed")
    error.verify_code, error.verify_message = code, "it is not trusted"
    return error


UNKNOWN_CA, WRONG_NAME = certificate_error(20), certificate_error(62)


def now() -> float:
    return asyncio.get_running_loop().time()


def behind(world: World, cache, registry=503, *kinds: str) -> None:
    world.heard.tags[V1.reference] = TagStatus(OLD, 1)
    world.trouble = lambda kind: cache if "cache" in kind else registry if kind in kinds or not kinds else None


async def attempt(world: World, *, after_s=10.0, direct_s=0.0, gets=False, request=CONTAINERD, login=None):
    """One pull. If the agent leaves it, the runtime goes on for `direct_s`, and then `gets` the tag or fails."""
    await asyncio.sleep(after_s)
    world.leases.append(begun_at := now())
    answer = await world._resolve(request)
    if answer == 401 and (login or world.condition.awaits_client(REGISTRY)):
        answer = await world._resolve(replace(request, authorization=login or NO_LOGIN))
    is_left = answer not in {OLD, NEW}
    await asyncio.sleep(direct_s * is_left)
    if gets or not is_left:
        world.named_at = now()
    world.leases.remove(begun_at)
    return LEFT if is_left else answer


@pytest.mark.parametrize("rule", Refused)
@pytest.mark.parametrize("refusal", [401, 403, WRONG_NAME])
def test_a_mirror_that_certainly_refuses_the_runtime_too_is_skipped(refusal, rule) -> None:
    async def scene(world: World) -> None:
        behind(world, refusal, None)
        assert await world.pull() == NEW
        assert not world.bypasses.describe()
        behind(world, refusal)
        assert await world.pull() == OLD

    play(scene, has_cache=True, refused=rule)


@pytest.mark.parametrize("refusal", ["login", UNKNOWN_CA])
@pytest.mark.parametrize("outage", [(503,), ("refused",), (FOREVER,), (503, "token"), (503, "tag", "digest", "probe")])
def test_the_second_attempt_gets_the_last_known_image(refusal, outage) -> None:
    async def scene(world: World) -> None:
        behind(world, refusal, *outage)
        world.ask = fails_too
        assert [await attempt(world) for _ in range(4)] == [LEFT, OLD, LEFT, OLD]

    play(scene, has_cache=True)


async def fails_too(probe, _url) -> Result:
    """The runtime's probe reports the cache's refusal, which hides the registry's error."""
    probe.has_begun = probe.prefers_status = True
    return Result.ANSWERED


@pytest.mark.parametrize("refusal", ["login", UNKNOWN_CA])
def test_a_working_registry_behind_the_cache_is_not_used(refusal) -> None:
    async def scene(world: World) -> None:
        behind(world, refusal, None)
        assert [await attempt(world) for _ in range(3)] == [LEFT] * 3
        assert world.heard.tags[V1.reference].last == OLD

    play(scene, has_cache=True)


@pytest.mark.parametrize("direct_s", [0.0, 3.0, 5 * WAIT_S_MAX, 300.0])
@pytest.mark.parametrize("apart_s", [0.0, 0.5, 2.0, 20.0])
def test_a_cache_that_works_for_the_runtime_gives_no_pod_the_old_image(direct_s, apart_s) -> None:
    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA)
        pods = (attempt(world, after_s=1 + pod * apart_s, direct_s=direct_s, gets=True) for pod in range(8))
        assert set(await asyncio.gather(*pods)) == {LEFT}
        assert not world.requests["challenge"], "the registry behind the cache is not asked"

    play(scene, has_cache=True)


def test_an_attempt_that_fails_in_a_layer_has_got_the_tag() -> None:
    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA)
        await attempt(world)
        world.tags.requested(CONTAINERD.by_digest(NEW))
        assert await attempt(world) == LEFT

    play(scene, has_cache=True)


def test_the_next_pull_secret_is_tried_at_the_cache() -> None:
    async def scene(world: World) -> None:
        behind(world, "login")
        assert await attempt(world, login="Basic d3Jvbmc6") == LEFT
        replies = ["login"] * 2
        world.trouble = lambda kind: 503 if kind != "cache" else replies.pop() if replies else None
        assert await attempt(world, after_s=0.01, login="Basic cmlnaHQ6") == NEW

    play(scene, has_cache=True)


@pytest.mark.parametrize("direct_s", [0.0, 0.3, 30.0])
@pytest.mark.parametrize("other_pod_s", [None, 0.1, 2.0, 29.0])
def test_wrong_secrets_that_only_the_runtime_tries_give_no_old_image(direct_s, other_pod_s) -> None:
    async def pod(world: World, after_s: float):
        secrets = [(after_s, False), (0.02, False), (0.02, True)]
        return [await attempt(world, after_s=pause_s, direct_s=direct_s, gets=gets) for pause_s, gets in secrets]

    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA)
        pods = [pod(world, 10 + each) for each in {0, other_pod_s or 0}]
        assert await asyncio.gather(*pods) == [[LEFT] * 3] * len(pods)

    play(scene, has_cache=True)


def test_a_registry_that_refuses_the_agents_own_token_is_not_down_even_with_the_rule() -> None:
    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA, 403, "tag")
        assert [await attempt(world) for _ in range(3)] == [LEFT] * 3

    play(scene, has_cache=True, refused=Refused.KEEP)


@pytest.mark.parametrize(("ping", "expected"), [(403, NEW), ("login", LEFT)])
def test_podman_skips_a_refusing_mirror_only_if_its_version_check_offers_no_login(ping, expected) -> None:
    async def scene(world: World) -> None:
        world.challenge, world.trouble = "", {"cache": 403, "ping": ping}.get
        assert await attempt(world, request=replace(V1, all_or_nothing=True)) == expected

    play(scene, has_cache=True)


def test_a_host_that_answers_the_runtimes_probe_gets_one_more_attempt() -> None:
    async def lacks_tag(probe, _url) -> Result:
        probe.has_begun = probe.is_missing = True
        return Result.ANSWERED

    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA, "refused")
        world.ask = lacks_tag
        assert [await attempt(world) for _ in range(3)] == [LEFT, LEFT, OLD]

    play(scene, has_cache=True)


@pytest.mark.parametrize("pods", [2, 10])
def test_pods_whose_slow_attempts_overlap_all_get_the_image(pods) -> None:
    async def kubelet(world: World, pod: int):
        for after_s in (1 + 7 * pod, 10, 20, 40, 80, 160):
            if await attempt(world, after_s=after_s, direct_s=30) == OLD:
                return OLD
        return LEFT

    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA, "dropped")
        assert await asyncio.gather(*(kubelet(world, pod) for pod in range(pods))) == [OLD] * pods

    play(scene, has_cache=True)


@pytest.mark.parametrize("gets", [False, True])
def test_a_pull_that_waits_for_the_agent_is_not_taken_for_the_attempt(gets) -> None:
    async def other_pull(world: World) -> None:
        await asyncio.sleep(9.99)
        world.leases.append(begun_at := now())
        await asyncio.sleep(0.02)
        with world.tags._attempts.resolving(CONTAINERD):
            await asyncio.sleep(60)
        world.leases.remove(begun_at)

    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA)
        first = attempt(world, direct_s=100 * gets, gets=gets)
        _, _, second = await asyncio.gather(other_pull(world), first, attempt(world, after_s=20, gets=gets))
        assert second == (LEFT if gets else OLD)

    play(scene, has_cache=True)


def test_an_old_failure_and_a_leftover_lease_are_ignored() -> None:
    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA)
        world.leases.append(now())
        assert [await attempt(world, after_s=each) for each in (3600, KEEP_S + 1, 10)] == [LEFT, LEFT, OLD]

    play(scene, has_cache=True)


@pytest.mark.parametrize("request_", [replace(V1, user_agent="buildkit/v0.20"), replace(V1, all_or_nothing=True)])
def test_a_client_whose_attempts_are_not_seen_is_always_left_alone(request_) -> None:
    async def scene(world: World) -> None:
        behind(world, UNKNOWN_CA)
        assert [await attempt(world, request=request_) for _ in range(3)] == [LEFT] * 3
        assert world.bypasses.refusing(V1.repository, any_client=False) == "cache.test" * request_.all_or_nothing
        behind(world, None)
        assert await attempt(world, request=request_) == NEW
        assert not world.bypasses.refusing(V1.repository, any_client=True)

    play(scene, has_cache=True)
