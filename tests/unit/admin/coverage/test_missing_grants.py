"""An accepted password counts as cover only on a node whose runtime shows its password to the agent."""

from unittest.mock import MagicMock, Mock

import pytest

from mirror.admin.coverage.missing_grants import MissingGrant, MissingGrants
from mirror.config.settings.settings import load
from mirror.core.oci import Repository
from mirror.pull.policy import Policy

PORT = {"registry_ports": "docker.io=29996"}
LAYOUT = {"store": "oci-layout"}


@pytest.mark.parametrize(
    ("flags", "has_containerd", "is_covered"),
    [
        ({"store": "containerd"}, True, True),
        ({"store": "containerd"} | PORT, True, True),
        ({"store": "containerd", "docker_socket": "/run/docker.sock"}, True, False),
        (LAYOUT, True, True),
        (LAYOUT | PORT, True, False),
        (LAYOUT, False, False),
    ],
)
def test_a_pull_secret_that_has_worked_covers_only_containerds_pods(flags, has_containerd, is_covered):
    settings = load(flags, {}, None)
    grants = Mock(last=Mock(return_value=None), has_password=Mock(return_value=True))
    missing = MissingGrants(MagicMock(grants=grants, policy=Policy), lambda: settings, Mock(), Mock(), has_containerd)
    assert missing.cause(Repository("docker.io", "team/app")) is (None if is_covered else MissingGrant.RUNTIME_LOGIN)
