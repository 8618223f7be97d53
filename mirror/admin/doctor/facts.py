"""What the doctor looks at, as it was found. What could not be looked at is None, or an error in words."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from mirror.admin.doctor.docker import DockerFacts
    from mirror.config.runtimes.containerd_config import Effective
    from mirror.config.runtimes.podman import Review

PROBE_REGISTRY: Final = "skvaller-doctor.invalid"
"""The registry of the test pull. No name below `invalid` ever exists (RFC 2606, section 2)."""


@dataclass(frozen=True, slots=True)
class Runtime:
    """Who answers at the runtime's socket: its version (empty: unknown), and whether it has a CRI plugin for pods.

    `has_igzip` says whether it finds that program; None when its process cannot be inspected, as from a pod.
    `snapshotter` is the one that it reports for pods; empty if it does not.
    """

    socket: Path
    version: tuple[int, ...] = ()
    text: str = ""
    serves_pods: bool = False
    error: str = ""
    has_igzip: bool | None = None
    snapshotter: str = ""


@dataclass(frozen=True, slots=True)
class HostsFile:
    """A hosts.toml: the URLs of its hosts in their order, each with its capabilities; or why it cannot be read."""

    directory: str
    path: Path
    hosts: tuple[tuple[str, tuple[str, ...]], ...] = ()
    error: str = ""
    has_server: bool = True


@dataclass(frozen=True, slots=True)
class PodmanMirror:
    """A mirror in our drop-in for podman: at `location`, for images with `prefix`, which are at `place` without it."""

    prefix: str
    place: str
    location: str


@dataclass(frozen=True, slots=True)
class Probe:
    """The pull of an image that cannot exist: whether the agent was asked for it; None: it could not be tried."""

    asked: bool | None
    error: str = ""


@dataclass(frozen=True, slots=True)
class Reach:
    """A port of another node that was connected to; `error` is "" when that worked."""

    name: str
    address: str
    port: int
    use: str
    error: str = ""


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """All of it.

    `settings_error` says why the settings file is refused, on a node whose agent is not running.

    `certs_dir` is containerd's `config_path`, a list perhaps, and `combined_dir` whether the directory is there that
    its transfer service takes a list for. `agent` is what its local API says of itself
    (`mirror.admin.api.routes.answer_node`); `foreign` is True when something else answers there. `hosts` is None when
    the directory of hosts.toml files is not there. `clock_offsets_s` has, by name, by how much other nodes' clocks are
    ahead of this one's. `podman` is empty where podman is not led here, and `podman_review` None where it was not led
    anywhere by us.

    `reached_by` has this node's ports as other nodes see them, each with the other's name. `packet_bytes` has the size
    of the largest packets that arrive from a node, where larger ones are lost; `loses_large_from_here` names the nodes
    at which this one's are lost. `slow` names those that give next to nothing, and `slow_from_here` those to which this
    one gives no more. `unknown_images` are those that a member got from a registry which is another one here
    (`mirror.admin.api.same_registries`). `old_layout` is a directory with images that the agent does not use.

    `pushed` is the local API's list of pushed images, and `full_directories` is as in `mirror.admin.api.disks`.
    """

    agent_url: str
    agent: Mapping[str, Any] | None
    agent_error: str
    foreign: bool
    runtime: Runtime
    config: Effective | None
    config_error: str
    certs_dir: Path
    hosts: tuple[HostsFile, ...] | None
    probe: Probe
    combined_dir: bool = False
    podman: tuple[PodmanMirror, ...] = ()
    podman_review: Review | None = None
    reach: tuple[Reach, ...] = ()
    reached_by: tuple[Reach, ...] = ()
    packet_bytes: Mapping[str, int] = field(default_factory=dict)
    loses_large_from_here: tuple[str, ...] = ()
    slow: tuple[str, ...] = ()
    slow_from_here: tuple[str, ...] = ()
    seeds: tuple[Reach, ...] = ()
    clock_offsets_s: Mapping[str, float] = field(default_factory=dict)
    unknown_images: tuple[Mapping[str, str], ...] = ()
    old_layout: str = ""
    docker: DockerFacts | None = None
    settings_error: str = ""
    pushed: Mapping[str, Any] = field(default_factory=dict)
    full_directories: tuple[Mapping[str, str], ...] = ()
    config_path_advice: str = ""
    unprotected: Mapping[str, str] = field(default_factory=dict)
