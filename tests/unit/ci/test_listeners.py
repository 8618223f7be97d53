"""What stands between the pod network and a job agent."""

import asyncio

import pytest

from mirror.ci.listeners import (
    REQUESTS_MAX,
    REQUESTS_PER_CLIENT_MAX,
    RUNNING_MAX,
    RUNNING_PER_CLIENT_MAX,
    LimitMiddleware,
    create_mirror_app,
)
from mirror.config.settings.settings import load
from mirror.core.observability.metrics import Metrics
from mirror.core.options import SettingsError
from tests.support.fakes import BLOB, FakeRegistry
from tests.support.simulated_time import run

LAYER, TAG, MANIFEST = "/v2/a/blobs/sha256:0", "/v2/a/manifests/v1", "/v2/a/manifests/sha256:0"


async def test_a_flood_waits_and_new_pulls_are_refused_before_those_that_have_begun() -> None:
    asyncio.get_running_loop().set_debug(False)
    release, started, statuses, metrics, tasks = asyncio.Event(), [], [], Metrics(), []

    async def app(scope, _receive, _send) -> None:
        started.append(scope)
        await release.wait()

    async def send(message) -> None:
        if "status" in message:
            statuses.append(message["status"])

    limited = LimitMiddleware(app, metrics.listener("client"), 0.5)

    async def ask(address: str, path: str, count: int = 1) -> tuple[int, int]:
        """How many of the requests start at once, and how many get 503."""
        before = len(started), statuses.count(503)
        scope = {"type": "http", "client": (address, 1), "method": "GET", "path": path}
        tasks.extend(asyncio.create_task(limited(scope, None, send)) for _ in range(count))
        await asyncio.sleep(0)
        return len(started) - before[0], statuses.count(503) - before[1]

    half = REQUESTS_PER_CLIENT_MAX // 2
    assert await ask("flood", LAYER, half) == (RUNNING_PER_CLIENT_MAX, 0)
    assert [await ask("flood", TAG), await ask("flood", MANIFEST), await ask("other", TAG)] == [(0, 1), (1, 0), (1, 0)]
    assert await ask("flood", LAYER, half) == (0, 1)
    rest = REQUESTS_MAX - REQUESTS_PER_CLIENT_MAX
    assert await ask("other", LAYER, rest) == (RUNNING_MAX - RUNNING_PER_CLIENT_MAX, 1)
    assert await ask("kubelet", "/v2/") == (1, 0)
    release.set()
    await asyncio.gather(*tasks)
    assert (len(started), metrics.refusals("client", "busy")) == (REQUESTS_MAX + 1, 3)
    assert await ask("flood", TAG) == (1, 0)


@pytest.mark.parametrize(("kind", "status"), [("blobs", 200), ("manifests", 503)])
def test_a_blob_waits_for_minutes_and_a_manifest_sends_the_job_to_the_registry(kind: str, status: int) -> None:
    sent, listener = [], Metrics().listener("client")
    app = create_mirror_app(
        FakeRegistry(objects={BLOB.digest: b"{}"}, first_byte_s=300), list, listener, listener, None
    )
    scope = {"type": "http", "method": "GET", "path": f"/v2/a/{kind}/{BLOB.digest}", "query_string": b"", "headers": []}

    async def send(message) -> None:
        sent.append(message)

    run(app(scope, None, send))
    assert sent[0]["status"] == status


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"job_registries": "docker.io"}, "oci-layout"),
        ({"job_registries": "docker.io", "store": "containerd"}, "oci-layout"),
        ({"job_registries": "*", "store": "oci-layout"}, "pattern"),
        ({"job_registries": "docker.io", "store": "oci-layout", "job_push_port": "29989"}, "ports must differ"),
    ],
)
def test_settings_that_would_open_too_much_are_refused(flags: dict[str, str], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        load(flags, {}, None)
