"""An accepted password counts as cover only on a node whose runtime shows its password to the agent."""

from unittest.mock import Mock

import pytest

from mirror.admin.coverage.missing_grants import MissingGrant, MissingGrants
from mirror.config.settings.settings import load
from mirror.core.oci import Digest, Repository
from mirror.pull.policy import Policy
from tests.support.gating import lone_grants, open_here_of

PORT = {"registry_ports": "docker.io=29996"}


@pytest.mark.parametrize(
    ("flags", "has_containerd", "uses_its_store", "is_covered"),
    [
        ({}, True, True, True),
        (PORT, True, True, True),
        ({"docker_socket": "/run/docker.sock"}, True, True, False),
        ({}, True, False, True),
        (PORT, True, False, False),
        ({}, False, False, False),
    ],
)
async def test_a_pull_secret_that_has_worked_covers_only_containerds_pods(
    flags, has_containerd, uses_its_store, is_covered
):
    settings = load(flags, {}, None)
    repository = Repository("docker.io", "team/app")
    open_here = open_here_of(lone_grants(), Policy)
    open_here.grants.allow(repository, open_here.credentials.with_password("docker.io", "Basic dTpw"), 0.0)
    missing = MissingGrants(open_here, Mock(), lambda: settings, Mock(), Mock(), Mock(), has_containerd, uses_its_store)
    assert await missing.cause(repository, Digest.of(b"")) is (None if is_covered else MissingGrant.RUNTIME_LOGIN)
