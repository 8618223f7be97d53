"""Which image a container of Docker uses. Pulls are in `tests/integration/install/test_docker.py`."""

import pytest

from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import Use
from mirror.prefetch.docker_puller import reason, use_of

ONE, TWO = (f"sha256:{digit * 64}" for digit in "12")


def test_the_digest_is_that_of_the_repository_that_the_container_names() -> None:
    digests = [f"quay.io/library/nginx@{ONE}", f"nginx@{TWO}"]
    assert use_of("nginx:1.27", digests) == Use("docker.io/library/nginx:1.27", Digest.parse(TWO))


def test_an_image_that_was_built_here_or_is_named_by_its_id_is_not_reported() -> None:
    assert use_of("mine:latest", []) is None
    assert use_of(ONE, [f"nginx@{TWO}"]) is None


@pytest.mark.parametrize(
    "said",
    [
        "pull access denied for team/app, repository does not exist or may require 'docker login'",
        'Head "https://registry.test/v2/team/app/manifests/v1": no basic auth credentials',
        "unexpected status from HEAD request to https://registry.test/v2/team/app/manifests/v1: 401 Unauthorized",
    ],
)
@pytest.mark.parametrize("has_login", [False, True])
def test_a_refusal_names_the_setting_and_does_not_advise_docker_login(said: str, has_login: bool) -> None:
    assert ("auth file" if has_login else "registry_auth_file") in reason(said, has_login=has_login)
    assert "docker login" not in reason(said, has_login=has_login)
