"""The key file and the runtimes' certificates, as 0.16.0 wrote them. Later releases must understand these texts."""

from pathlib import Path

import pytest

from mirror.config.runtimes import containerd, podman_certificate
from mirror.config.runtimes.agent_key import ServedKey, key_file, provide_key
from mirror.config.runtimes.existing_hosts import read_existing_hosts
from mirror.config.runtimes.hosts_toml import certificate_of
from mirror.config.runtimes.shared_hosts import this_node
from mirror.config.runtimes.stale_certificates import renew_certificates

CERTIFICATE = """\
-----BEGIN CERTIFICATE-----
MIIBWTCCAQCgAwIBAgIUWzkOudfDKPTRsBOoah13YlSde/0wCgYIKoZIzj0EAwIw
EzERMA8GA1UEAwwIc2t2YWxsZXIwIBcNNzAwMTAxMDAwMDAwWhgPOTk5OTEyMzEy
MzU5NTlaMBMxETAPBgNVBAMMCHNrdmFsbGVyMFkwEwYHKoZIzj0CAQYIKoZIzj0D
AQcDQgAEUKBKN0pn9PZl0SfCs145Lkgr1lKocE/rZYiguh1UiSdQYvy8Hifu6vyu
0Xr5NUb7gWpcRkoQnH8tZ7PER+Mr+aMwMC4wLAYDVR0RBCUwI4cEfwAAAYcQAAAA
AAAAAAAAAAAAAAAAAYIJbG9jYWxob3N0MAoGCCqGSM49BAMCA0cAMEQCIB2KUOKs
OorEXnWzGDn7PC0/UCwSBOFZ2hoptmhuf6f0AiB56h4pen7lBfsoZyy2iGH6yREr
5LtFdCb2oG08H/aW1w==
-----END CERTIFICATE-----
"""
KEY = """\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgxjQ2TQ2qmCR9BtnT
HjYU+B9oy7p0HaMFXnLYl+6y+zGhRANCAARQoEo3Smf09mXRJ8KzXjkuSCvWUqhw
T+tliKC6HVSJJ1Bi/LweJ+7q/K7Revk1RvuBalxGShCcfy1ns8RH4yv5
-----END PRIVATE KEY-----
"""
"""This key was generated for this test, and no agent uses it."""
DEFAULT = f"""\
# >>> skvaller made-file made-directories=1 >>>
# Written by `skvaller configure` and taken out by `skvaller cleanup`. What stands between the marks is
# replaced; what stands outside of them is not touched.
server = ""
[host."https://127.0.0.1:29990"]
  capabilities = ["pull", "resolve"]
  ca = "hosts.toml"
  certificate = '''
{CERTIFICATE}\
'''
# <<< skvaller <<<
"""
PUSHED = f"""\
# >>> skvaller made-file made-directories=2 >>>
# Written by `skvaller configure` and taken out by `skvaller cleanup`. What stands between the marks is
# replaced; what stands outside of them is not touched.
server = "https://127.0.0.1:29990"
ca = "hosts.toml"
[host."https://127.0.0.1:29990"]
  capabilities = ["pull", "resolve"]
  ca = "hosts.toml"
  certificate = '''
{CERTIFICATE}\
'''
# <<< skvaller <<<
"""
PODMAN = f"""\
# Made by `skvaller configure`, made-directories=3.
{CERTIFICATE}\
"""
FILES = {
    "certs.d/_default/hosts.toml": DEFAULT,
    "certs.d/skvaller.internal/hosts.toml": PUSHED,
    "containers/certs.d/127.0.0.1:29996/skvaller.crt": PODMAN,
}


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def test_a_stored_key_is_served_and_kept(tmp_path):
    (tmp_path / "epoch.tls").write_text(CERTIFICATE + KEY)
    file = key_file(tmp_path / "epoch")
    assert ServedKey(file, encrypt=True).certificate() == provide_key(file).certificate == CERTIFICATE
    assert file.read_text() == CERTIFICATE + KEY


def test_stored_blocks_keep_their_certificate_name_no_other_mirror_and_are_removed_whole(stored):
    root = stored / "certs.d"
    assert not any(each.mirrors or each.problem for each in read_existing_hosts(root, 29990).values())
    containerd.configure(containerd.ConfigureOptions(root, registries={"skvaller.internal": "http://127.0.0.1:29990"}))
    assert {certificate_of(file.read_text()) for file in root.glob("*/hosts.toml")} == {CERTIFICATE}
    containerd.cleanup(root)
    assert not root.exists()


def test_podmans_stored_certificate_is_recognized_and_removed_with_its_directories(stored):
    main = stored / "containers" / "registries.conf"
    assert podman_certificate.trusted(main) == {"127.0.0.1:29996": CERTIFICATE}
    podman_certificate.distrust(main)
    assert not main.parent.exists()


def test_each_stored_certificate_can_be_renewed(stored):
    other = CERTIFICATE.replace("MIIB", "MIIC")
    renew_certificates(stored / "certs.d", stored / "containers" / "registries.conf", [29990, 29996], lambda: other)
    for name, text in FILES.items():
        node = f"node {this_node()}\n" if name.endswith(".toml") else ""
        assert (stored / name).read_text() == text.replace(CERTIFICATE, node + other)
