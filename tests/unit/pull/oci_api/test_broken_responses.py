"""A client whose responses keep breaking off is sent to the registry, unless it cannot pull there."""

from dataclasses import replace

import pytest

from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.p2p.peers.other_sources import RegistryFallback
from mirror.pull.oci_api.broken_responses import BrokenResponses
from mirror.upstream.endpoints import Registries
from tests.support.fakes import BLOB, FakeRegistry
from tests.support.upstreams import upstream_of


async def steps_aside(history=(0, 0, 0), request=BLOB, failure=None, pushed=()):
    others = RegistryFallback(FakeRegistry(failure=failure), upstream_of(Registries({})), ())
    broken = BrokenResponses(others, pushed)
    for each in history:
        await broken.check(request)
        broken.ended(request, each)
    try:
        await broken.check(request)
    except UnavailableError:
        await broken.check(request)  # the next pull gets all its attempts
        return True
    return False


@pytest.mark.parametrize("scene", [{}, {"history": (500, 0, 0)}, {"failure": RefusedError(401, (), b"")}])
async def test_containerds_last_attempt_goes_to_the_registry(scene):
    assert await steps_aside(**scene)


@pytest.mark.parametrize(
    "scene",
    [
        pytest.param({"history": (0, 0, 1, 0, 1, 1, 1)}, id="progress"),
        pytest.param({"history": (0, 0, None, 0, 0)}, id="a complete response"),
        pytest.param({"request": replace(BLOB, all_or_nothing=True)}, id="podman"),
        pytest.param({"pushed": [BLOB.repository.registry]}, id="a pushed image"),
        pytest.param({"request": replace(BLOB, user_agent=OWN_CLIENT)}, id="a spare copy"),
        pytest.param({"failure": UnavailableError()}, id="an outage that no pull has noticed"),
        pytest.param({"failure": RefusedError(404, (), b"")}, id="deleted from the registry"),
    ],
)
async def test_the_agent_keeps_serving(scene):
    assert not await steps_aside(**scene)
