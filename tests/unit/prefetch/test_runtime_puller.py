"""How the puller reports containerd's errors, and names its leases."""

import grpc.aio
import pytest

from mirror.core.errors import UnavailableError
from mirror.prefetch.pullers import PullFailedError
from mirror.prefetch.runtime_puller import RuntimePuller, lease_name, reason

IMAGE = "registry.test/lib/app:v1"
UNPACK = f'failed to pull and unpack image "{IMAGE}": '
RESOLVE = f'{UNPACK}failed to resolve reference "{IMAGE}": '


@pytest.mark.parametrize(
    ("said", "told"),
    [
        (f"{RESOLVE}{IMAGE}: not found", "the registry does not have it"),
        (f"{RESOLVE}registry.test/lib/app:401: not found", "the registry does not have it"),
        (f"{UNPACK}no match for platform in manifest: not found", "it does not exist for this node's platform"),
        (
            f"{RESOLVE}pull access denied, repository does not exist or may require authorization",
            "the registry refuses it without credentials",
        ),
        (f"{RESOLVE}unexpected status from HEAD request to https://r/v2/: 403 Forbidden", "the registry refuses it"),
        (f"{UNPACK}write /var/lib/x: no space left on device", "the disk is full"),
        (
            f"{RESOLVE}failed to do request: Head https://r/v2/?token=hunter2: dial tcp: connection refused",
            "failed to do request: Head https://r/v2/?...",
        ),
        ("x" * 10_000, "x" * 300),
    ],
)
def test_a_pull_error_is_reported_briefly_and_without_secrets(said, told):
    assert reason(said, has_login=False).startswith(told)
    assert len(reason(said, has_login=True)) <= 300


def test_each_image_has_a_lease_of_its_own():
    assert lease_name(IMAGE) == lease_name(IMAGE) != lease_name("registry.test/lib/app:v2")


async def test_a_containerd_without_cri_fails_the_job_and_one_that_is_down_is_retried(tmp_path):
    puller = RuntimePuller(tmp_path / "socket", None, None, None)
    with pytest.raises(UnavailableError):
        await puller.has(IMAGE)
    server = grpc.aio.server()
    server.add_insecure_port(f"unix:{tmp_path / 'socket'}")
    await server.start()
    try:
        with pytest.raises(PullFailedError, match="without its CRI plugin"):
            await puller.has(IMAGE)
    finally:
        await server.stop(None)
