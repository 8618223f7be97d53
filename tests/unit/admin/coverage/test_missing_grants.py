"""An accepted password counts as cover only on a node whose runtime shows its password to the agent."""

from unittest.mock import MagicMock, Mock

import pytest

from mirror.admin.coverage.missing_grants import MissingGrant, MissingGrants
from mirror.config.settings.settings import load
from mirror.core.oci import Repository
from mirror.pull.policy import Policy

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
def test_a_pull_secret_that_has_worked_covers_only_containerds_pods(flags, has_containerd, uses_its_store, is_covered):
    settings = load(flags, {}, None)
    grants = Mock(last=Mock(return_value=None), has_password=Mock(return_value=True))
    repositories = MagicMock(grants=grants, policy=Policy)
    missing = MissingGrants(repositories, lambda: settings, Mock(), Mock(), has_containerd, uses_its_store)
    assert missing.cause(Repository("docker.io", "team/app")) is (None if is_covered else MissingGrant.RUNTIME_LOGIN)
