"""A client whose responses keep breaking off is sent to the registry, unless it cannot pull there."""

from dataclasses import replace

import pytest

from mirror.core.errors import NotFoundError, RefusedError, UnavailableError
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.pull.oci_api.broken_responses import BrokenResponses
from tests.support.fakes import BLOB, FakeRegistry


async def steps_aside(history=(0, 0, 0), request=BLOB, failure=None, *, is_unavailable=False):
    broken = BrokenResponses(FakeRegistry(failure=failure), lambda _: is_unavailable)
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
        pytest.param({"request": replace(BLOB, user_agent=OWN_CLIENT)}, id="a spare copy"),
        pytest.param({"is_unavailable": True}, id="a pushed image, or a known outage"),
        pytest.param({"failure": UnavailableError()}, id="an outage that no pull has noticed"),
        pytest.param({"failure": NotFoundError()}, id="deleted from the registry"),
        pytest.param({"failure": RefusedError(403, (), b"")}, id="forbidden by the registry"),
    ],
)
async def test_the_agent_keeps_serving(scene):
    assert not await steps_aside(**scene)
