"""Reads the configuration of this machine's Docker daemon: daemon.json, and the flags of the running dockerd.

Docker's socket is not used here, because systemd would start a stopped Docker for the first connection.

An agent that starts before dockerd learns the mirrors in its flags at a later reload (`mirror.config.reload`).
"""

import argparse
import json
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.atomic_files import FileTextError, read
from mirror.core.plain_text import BYTE_ORDER_MARK

if TYPE_CHECKING:
    from collections.abc import Mapping

DAEMON_JSON: Final = Path("/etc/docker/daemon.json")
PID_FILE: Final = Path("/run/docker.pid")
MIRRORS: Final = "registry-mirrors"
INSECURE: Final = "insecure-registries"
PROXIES: Final = ("http-proxy", "https-proxy", "no-proxy")
ETC_HOSTS: Final = Path("/etc/hosts")
LOOPBACK: Final = "127.0.0.0/8"


@dataclass(frozen=True, slots=True)
class DockerConfig:
    """The settings of the Docker daemon.

    - `file` is the daemon.json in use.
    - `mirrors` are the mirrors of Docker Hub, without a trailing slash.
    - `insecure` are the entries of `insecure-registries`, which are names or networks.
    - `mirror_flag` is true if dockerd runs with `--registry-mirror`. It would then refuse to start if
      `registry-mirrors` were also in its file.
    - `containerd_socket` is the containerd that dockerd was told to use, if any.
    - `loopback_names` are the names in /etc/hosts that end with `.localhost`.
    - `proxies` has the values of those settings in `PROXIES` that are set.
    - `containerd_store` is true if the running engine has reported that it uses the containerd image store.
    """

    file: Path = DAEMON_JSON
    mirrors: tuple[str, ...] = ()
    insecure: tuple[str, ...] = ()
    mirror_flag: bool = False
    containerd_socket: Path | None = None
    loopback_names: tuple[str, ...] = ()
    proxies: Mapping[str, str] = field(default_factory=dict, repr=False, hash=False)
    containerd_store: bool = False

    @property
    def insecure_names(self) -> list[str]:
        """The entries of `insecure-registries` that are names, not networks. Schemes are removed, as Docker does."""
        return [each.rpartition("://")[2] for each in self.insecure if "/" not in each.rpartition("://")[2]]

    @property
    def insecure_networks(self) -> list[str]:
        """The networks whose registries Docker treats as insecure, and containerd would not.

        These are the networks in `insecure-registries`, if it has any.

        Otherwise the result may be the loopback network, which Docker treats as insecure as soon as any insecure
        registry or mirror is set. containerd does the same for `localhost` and the loopback addresses, but not for a
        name such as `registry.localhost`. So the loopback network is returned only if /etc/hosts has such a name
        (`loopback_names`) that is not in `insecure_names` anyway.
        """
        networks = []
        for each in self.insecure:
            with suppress(ValueError):
                if "/" in each:
                    networks.append(str(ip_network(each, strict=False)))
        unlisted = {*self.loopback_names} - {each.partition(":")[0] for each in self.insecure_names}
        return networks or ([LOOPBACK] if unlisted and (self.insecure or self.mirrors) else [])


def dockerd_arguments() -> list[str] | None:
    """The arguments of this machine's dockerd, or None if `find_dockerd` finds none."""
    found = find_dockerd()
    return None if found is None else found[1]


def find_dockerd() -> tuple[Path, list[str]] | None:
    """The directory in /proc and the arguments of the dockerd that Docker's pid file names.

    The result is None if that process is not a dockerd in this network namespace.
    """
    pid_file = PID_FILE
    with suppress(FileTextError, OSError):
        pid_file = Path(str(parse_daemon_json(read(DAEMON_JSON)).get("pidfile") or PID_FILE))
    try:
        process = Path(f"/proc/{int(pid_file.read_bytes())}")
        words = (process / "cmdline").read_text(errors="replace").split("\0")
    except OSError, ValueError:
        return None
    with suppress(OSError):  # the agent may lack the privileges for this check
        if not (process / "ns/net").samefile("/proc/self/ns/net"):
            return None  # a Docker in another network namespace cannot reach the agent's loopback port
    return (process, words[1:]) if "dockerd" in words[0] else None


def read_config(arguments: list[str] | None) -> DockerConfig:
    """The configuration of a dockerd with these `arguments`. Raises `FileTextError` and `OSError`."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config-file", type=Path, default=DAEMON_JSON)
    for name in ("containerd", *PROXIES):
        parser.add_argument(f"--{name}", dest=name)
    for flag in ("--registry-mirror", "--insecure-registry"):
        parser.add_argument(flag, action="append", default=[])
    flags, _ = parser.parse_known_args(arguments or [])
    try:
        document = parse_daemon_json(read(flags.config_file))
    except FileTextError as error:
        raise FileTextError(f"{flags.config_file}: {error}") from error
    socket = flags.containerd or document.get("containerd")
    in_file = document["proxies"] if isinstance(document.get("proxies"), dict) else {}
    return DockerConfig(
        file=flags.config_file,
        mirrors=tuple(each.rstrip("/") for each in (*flags.registry_mirror, *(document.get(MIRRORS) or ()))),
        insecure=(*flags.insecure_registry, *(document.get(INSECURE) or ())),
        mirror_flag=bool(flags.registry_mirror),
        containerd_socket=Path(str(socket)) if socket else None,
        loopback_names=_loopback_names(),
        proxies={name: str(value) for name in PROXIES if (value := getattr(flags, name) or in_file.get(name))},
    )


def _loopback_names() -> tuple[str, ...]:
    try:
        lines = ETC_HOSTS.read_text(errors="replace").splitlines()
    except OSError:
        return ()
    return tuple(name for line in lines for name in line.partition("#")[0].split() if name.endswith(".localhost"))


def parse_daemon_json(text: str | None) -> dict[str, Any]:
    """The settings in the text of a daemon.json, which may be empty or missing. Raises `FileTextError`."""
    try:
        document = json.loads((text or "").removeprefix(BYTE_ORDER_MARK).strip() or "{}")
    except (ValueError, RecursionError) as error:
        raise FileTextError(f"it is not valid JSON: {error}") from error
    if not isinstance(document, dict):
        raise FileTextError("it is not a JSON object")
    for key in (MIRRORS, INSECURE):
        values = document.get(key)
        if values is not None and not (isinstance(values, list) and all(isinstance(each, str) for each in values)):
            raise FileTextError(f'"{key}" must be a list of strings')
    return document
