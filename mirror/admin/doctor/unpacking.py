"""The doctor's checks of how containerd unpacks layers: snapshotters that bypass the mirror, and a faster gzip.

Source: containerd, pkg/archive/compression/compression.go (`gzipDecompress`); the snapshotters' own manuals.
"""

import os
from typing import TYPE_CHECKING, Final

from mirror.admin.doctor.findings import Finding, Level
from mirror.config.runtimes import processes

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from mirror.admin.doctor.facts import NodeFacts

REMOTE_SNAPSHOTTERS: Final = {
    "soci": "SOCI (FastImagePull on EKS)",
    "stargz": "stargz",
    "nydus": "Nydus",
    "overlaybd": "overlaybd (Artifact Streaming on AKS)",
    "gcfs": "GKE image streaming",
}
"""The snapshotters that download layers themselves. Maps a part of the snapshotter's name to its product name."""

OPT_PROGRAMS: Final = "/opt/containerd/bin"
"""A directory that containerd adds to its PATH after it has started. The environment in /proc does not show it."""


def has_igzip(runtime_socket: Path) -> bool | None:
    """Whether the process that listens at the socket has `igzip` on its PATH; None if it cannot be inspected."""
    try:
        process = processes.listener(runtime_socket)
        path = processes.environment(process).get("PATH")
    except OSError:
        return None
    if path is None:
        return None
    return any(os.access(f"{process}/root/{each}/igzip", os.X_OK) for each in (OPT_PROGRAMS, *path.split(":")))


def check_snapshotter(facts: NodeFacts) -> Iterator[Finding]:
    """Warn about snapshotters that download layers themselves, and so bypass the mirror."""
    for product in _remote_snapshotters(facts):
        yield Finding(
            "snapshotter",
            Level.WARNING,
            f"containerd uses {product}, a snapshotter that downloads layers by itself.",
            "Those layers bypass the mirror, and by default this node cannot share them.",
            'To share layers, turn it off and use snapshotter = "overlayfs". Do not point it at the agent: running '
            "containers would get read errors whenever the agent restarts.",
        )


def check_igzip(facts: NodeFacts) -> Iterator[Finding]:
    """Suggest igzip if containerd would use it to unpack faster."""
    if facts.runtime.version >= (2, 0) and facts.runtime.has_igzip is False and not _remote_snapshotters(facts):
        yield Finding(
            "unpacking",
            Level.HINT,
            "containerd does not find igzip.",
            "Unpacking takes most of the time of a pull from another node, and igzip speeds it up.",
            "Install it (Debian and Ubuntu: apt install isal) and restart containerd. Further steps are in "
            "docs/guides/prefetching.md#unpack-faster.",
        )


def _remote_snapshotters(facts: NodeFacts) -> list[str]:
    names = (facts.runtime.snapshotter, *(facts.config.snapshotters if facts.config else ()))
    return [product for word, product in REMOTE_SNAPSHOTTERS.items() if any(word in name for name in names)]
