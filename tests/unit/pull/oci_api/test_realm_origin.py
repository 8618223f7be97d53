"""A password goes to the agent by TLS, unless the client could not check the certificate there."""

import pytest

from mirror.pull.oci_api.realm_origin import realm_origin


@pytest.mark.parametrize(
    ("scheme", "client", "expected"),
    [
        ("https", "containerd/v2.1.9", "https"),
        ("https", "containers/5.23.1 (github.com/containers/image)", "https"),
        ("https", "docker/28.5.2 go/go1.25 containerd-client/2.1.4", "http"),
        ("https", "buildkit/v0.25", "http"),
        ("http", "containerd/v2.1.9", "http"),
    ],
)
def test_the_realm_has_the_scheme_that_the_client_can_use(scheme, client, expected):
    scope = {"scheme": scheme, "headers": [(b"host", b"127.0.0.1:29990"), (b"user-agent", client.encode())]}
    assert realm_origin(scope) == f"{expected}://127.0.0.1:29990"
