"""Follows the labels of this agent's Kubernetes Node.

Kubernetes copies a node's zone to a pod only when it binds the pod, and a cloud labels a new node a moment after that.
So the agent reads the Node itself, in the background: nothing waits for the API server.

The labels are also saved in a file. An agent that restarts while the API server is down therefore keeps its zone, and a
lasting node keeps its spare copies.
"""

import asyncio
import logging
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import orjson

from mirror.core.options import SettingsError
from mirror.core.threads import in_thread
from mirror.p2p.discovery.kubernetes import ApiError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path
    from typing import NoReturn

    from mirror.p2p.discovery.kubernetes import KubernetesApi

ZONE_LABEL: Final = "topology.kubernetes.io/zone"
POOL_LABELS: Final = (
    "eks.amazonaws.com/nodegroup",
    "alpha.eksctl.io/nodegroup-name",
    "karpenter.sh/nodepool",
    "cloud.google.com/gke-nodepool",
    "kubernetes.azure.com/agentpool",
    "kops.k8s.io/instancegroup",
)
"""The labels that name a node's pool. Each pool can have a cloud identity of its own."""
POLL_INTERVAL_S_MIN: Final = 2.0
"""The first pause between two requests. While the labels are not known, each pause is `BACKOFF` times the last."""
POLL_INTERVAL_S_MAX: Final = 300.0
"""The pause once the labels are known, and the longest pause before that."""
BACKOFF: Final = 1.5

_VALUE: Final = re.compile(r"[A-Za-z0-9._-]{0,63}")

log = logging.getLogger("mirror.seeds")


class NodeLabels:
    """Passes the labels of the Node `name` to `apply`: those saved in `file` at once, and then each change."""

    def __init__(self, name: str, file: Path | None, apply: Callable[[Mapping[str, str]], None]) -> None:
        self.error = ""
        """Why the last request failed; empty if it succeeded."""
        self._name = name
        self._file = file
        self._apply = apply
        self._labels = self._load()
        if self._labels is not None:
            apply(self._labels)

    async def follow(self, connect: Callable[[], KubernetesApi], *, needs_zone: bool) -> NoReturn:
        """Poll the Node until cancelled. With `needs_zone`, the labels are known only once they include the zone."""
        pause_s = POLL_INTERVAL_S_MIN
        while True:
            try:
                node = await connect().cached_node(self._name)
            except (ApiError, SettingsError) as error:
                if not self.error:
                    log.warning("the agent cannot read the labels of its Node, and keeps trying: %s", error)
                self.error = str(error)
            else:
                labels = _valid_labels(node["metadata"].get("labels"))
                self.error = ""
                if ZONE_LABEL in labels or not needs_zone:
                    pause_s = POLL_INTERVAL_S_MAX
                if labels != self._labels:
                    self._apply(labels)
                    self._labels = labels
                    await self._save()
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * BACKOFF, POLL_INTERVAL_S_MAX)

    def _load(self) -> dict[str, str] | None:
        """Return the saved labels. They are stored under the node's name, because a node image may contain the file."""
        if self._file is not None:
            with suppress(OSError, ValueError, KeyError, TypeError):
                return _valid_labels(orjson.loads(self._file.read_bytes())[self._name])
        return None

    async def _save(self) -> None:
        if self._file is not None:
            try:
                await in_thread(self._file.write_bytes, orjson.dumps({self._name: self._labels}))
            except OSError as error:
                log.warning("%s: %s; after a restart, the agent needs the API server for its labels", self._file, error)


def pool_of(labels: Mapping[str, str]) -> str:
    """Return a text that is equal for the nodes of one pool. It is empty if no label names a pool."""
    return next((f"{name}={labels[name]}" for name in POOL_LABELS if name in labels), "")


def _valid_labels(labels: object) -> dict[str, str]:
    pairs = labels.items() if isinstance(labels, dict) else ()
    return {key: value for key, value in pairs if isinstance(value, str) and _VALUE.fullmatch(value)}
