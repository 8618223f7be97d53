"""A stalled download is left to the runtime only if the runtime has a way that the agent lacks."""

from dataclasses import replace

import pytest

from mirror.pull.outages.stalls import only_runtime_reaches
from mirror.pull.outages.verdict import Result
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from tests.support.fakes import BLOB
from tests.unit.pull.moving_tag import REPOSITORY
from tests.unit.pull.outages.world import REGISTRY, play

STALL_S = 300.0
CACHE, ITSELF = Endpoint("https://cache.test"), Endpoint(f"https://{REGISTRY}")


def asks(trouble, *kinds, has_proxy=True, rule=(), **options):
    """Whether a response is handed over if requests of these kinds meet `trouble`. With a proxy, the runtime's pass."""

    async def scene(world):
        world.fails(trouble, *kinds)
        world.has_proxy = has_proxy
        hosts = {REGISTRY: ExistingHosts((CACHE,) * options.get("has_cache", False))}
        request = replace(BLOB, repository=REPOSITORY, authorization="Bearer runtime")
        return await only_runtime_reaches(Registries({REGISTRY: rule}, hosts), world, world.outages, request)

    return play(scene, **options)


@pytest.mark.parametrize("has_cache", [False, True])
@pytest.mark.parametrize("trouble", ["dropped", "refused", "reset", 503, 429])
def test_only_a_failure_that_spares_the_runtime_counts(trouble, has_cache):
    assert asks(trouble, has_cache=has_cache)
    assert not asks(trouble, has_cache=has_cache, has_proxy=False)


def test_stalled_storage_behind_an_api_that_answers_does_not_count():
    assert not asks(STALL_S, "digest")


@pytest.mark.parametrize("rule", [(CACHE,), (CACHE, ITSELF)], ids=["url", "mirrors"])
def test_a_registry_may_lack_what_the_agents_own_cache_has(rule):
    assert not asks("refused", rule=rule)
    assert asks("refused", rule=rule, has_cache=True)


@pytest.mark.parametrize("result", [Result.UNKNOWN, "the cache's 404"])
def test_a_probe_without_the_registrys_answer_does_not_count(result):
    """The node has no route to the registry, and its cache works. Earlier, a runtime has pulled without the agent."""

    async def scene(world):
        async def ask(probe, _url):
            probe.prefers_status = True
            return result if result is Result.UNKNOWN else Result.ANSWERED

        world.ask, world.outages._pulled_directly = ask, lambda *_: True
        world.trouble = lambda kind: 404 if kind == "cache" else "refused"
        return await only_runtime_reaches(Registries({}), world, world.outages, replace(BLOB, repository=REPOSITORY))

    assert not play(scene, has_cache=True)
