"""Every file format that the agent reads parses the same with extra comments, blank lines, CRLF or a byte order
mark.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from gossip import ClusterSecret
from mirror.admin.page.token import read_token
from mirror.config.runtimes.containerd_config import effective, load
from mirror.config.runtimes.existing_hosts import read_existing_hosts
from mirror.config.runtimes.podman import REGISTRIES_CONF, RegistriesConf, configure, drop_in
from mirror.config.runtimes.signatures import entries_in
from mirror.config.settings import settings
from mirror.core.options import read_addresses
from mirror.core.plain_text import plain_text

SEEDS = range(12)
COMMENTS = ("# ours", "# since May: do not touch", "#", "# löses upp")

SETTINGS = """
client_port = 1001
seeds = ["10.0.0.7:29993", "10.0.0.8:29993"]
[registries."docker.io"]
tags = "cluster"
exclude = ["library/nginx"]
"""
HOSTS = """
server = "https://registry-1.docker.io/v2"
[host."https://cache.corp/v2"]
capabilities = ["pull", "resolve"]
[host."https://cache.corp/v2".rewrite]
"^(.*)$" = "hub/$1"
"""
CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri".registry]
config_path = "/etc/containerd/certs.d"
[plugins."io.containerd.grpc.v1.cri".registry.configs."cache.corp".auth]
username = "robot"
"""
REGISTRIES = """
[[registry]]
prefix = "docker.io"
location = "registry-1.docker.io"
[[registry.mirror]]
location = "cache.corp"
"""
SIGNATURES = """
docker:
  quay.io/team:
    lookaside: https://quay.io/signatures
"""
SECRET = """
DcR7NXDh8G0EOi8gwUMOe+VrEYN2YvIinDcbMEnBb+/p9vuCzmMctiq2eqOLdSCa
Uhe+6OFRn6s9K6JFr0pbtA==
the secret that was the current one before
"""
TOKEN = "c0ffee0123456789c0ffee0123456789"
ADDRESSES = """
10.0.0.7:29993, 10.0.0.8:29993
node-3.corp:29993
"""


def of_containerd(file: Path) -> object:
    return replace(effective(load(file, (1, 7, 24)), (1, 7, 24)), files=())


def of_hosts(file: Path) -> object:
    return read_existing_hosts(file.parent.parent, 29990)


def of_registries(file: Path) -> object:
    (change,) = configure(RegistriesConf(file, "http://127.0.0.1:29990", ["docker.io"]))
    assert not change.failed, change
    return drop_in(file).read_text()


FORMATS: dict[str, tuple[str, str, Callable[[Path], object]]] = {
    "settings": ("skvaller.toml", SETTINGS, lambda file: settings.load({"name": "a"}, {}, file)),
    "hosts.toml": ("docker.io/hosts.toml", HOSTS, of_hosts),
    "containerd": ("config.toml", CONTAINERD, of_containerd),
    "registries.conf": (REGISTRIES_CONF.name, REGISTRIES, of_registries),
    "registries.d": (
        "registries.d/a.yaml",
        SIGNATURES,
        lambda file: entries_in(file.parent.parent / "registries.conf"),
    ),
    "secret": ("secret", SECRET, lambda file: ClusterSecret.from_file(file).curve_keys()),
    "page token": ("token", TOKEN, read_token),
    "seeds": ("seeds", ADDRESSES, lambda file: read_addresses(plain_text(file.read_bytes().decode()))),
}


def saved_otherwise(text: str, rng: random.Random) -> bytes:
    """Return the lines with random comments and blank lines between them, other line endings, and maybe a BOM."""
    lines = []
    for line in text.strip().split("\n"):
        lines += rng.choices(["", " ", "\t", *COMMENTS], k=rng.randrange(3))
        lines.append(line + rng.choice(["", " ", "\t"]))
    end = rng.choice(["\n", "\r\n"])
    return (rng.choice(["", "\ufeff"]) + end.join(lines) + rng.choice(["", end, end * 2])).encode()


@pytest.mark.parametrize("name", FORMATS)
def test_a_file_parses_the_same_however_it_was_saved(name: str, tmp_path: Path) -> None:
    path, clean, read = FORMATS[name]
    file = tmp_path / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(clean)
    expected = read(file)
    for seed in SEEDS:
        file.write_bytes(saved_otherwise(clean, random.Random(seed)))
        assert read(file) == expected, f"seed {seed}: {file.read_bytes()!r}"
