"""The facts that the doctor collects about a node. A fact that is not available is None, or an error message."""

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
    """The runtime at a socket. `version` is empty if it is unknown, and `serves_pods` means that it has a CRI plugin.

    `has_igzip` says whether it finds that program; None if its process cannot be inspected, as from a pod.
    `snapshotter` is the one that it reports for pods, if any.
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
    """A hosts.toml: the URLs of its hosts in order, each with its capabilities, or the error from reading it."""

    directory: str
    path: Path
    hosts: tuple[tuple[str, tuple[str, ...]], ...] = ()
    error: str = ""
    has_server: bool = True


@dataclass(frozen=True, slots=True)
class PodmanMirror:
    """A mirror in podman's drop-in. Images with `prefix` are pulled from `location`, or else from `place`."""

    prefix: str
    place: str
    location: str


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of the test pull: whether it reached the agent, or None if it could not be tried."""

    asked: bool | None
    error: str = ""


@dataclass(frozen=True, slots=True)
class Reach:
    """The result of connecting to a node's port. `error` is empty if that worked."""

    name: str
    address: str
    port: int
    use: str
    error: str = ""


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """Everything that the checks need.

    | field | meaning |
    |---|---|
    | `agent` | the agent's description of itself (`mirror.admin.api.routes.answer_node`) |
    | `foreign` | another program answers at the agent's URL |
    | `settings_error` | why the settings file is refused, if no agent is running |
    | `certs_dir` | containerd's `config_path`, which may be a list |
    | `config_path_advice` | how to set `config_path` in this node's files, if it is not set |
    | `combined_dir` | whether the path exists that the transfer service reads for such a list |
    | `hosts` | None if the directory of hosts.toml files does not exist |
    | `podman`, `podman_review` | podman's mirrors on this machine; the review is None without our drop-in |
    | `reach`, `reached_by` | other nodes' ports as seen from here, and this node's as seen from each of them |
    | `packet_bytes` | for each node whose large packets are lost, the largest size that arrives |
    | `loses_large_from_here` | the nodes at which this node's large packets do not arrive |
    | `slow`, `slow_from_here` | the nodes that send almost nothing to this node, and that get almost nothing from it |
    | `clock_offsets_s` | how far each other node's clock is ahead |
    | `unknown_images` | images from another registry of the same name (`mirror.admin.api.same_registries`) |
    | `old_layout` | a directory with images that the agent does not use |
    | `pushed` | the local API's list of pushed images |
    | `full_directories` | as in `mirror.admin.api.disks` |
    | `unprotected` | one private repository for each registry whose images are shared without protection |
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
