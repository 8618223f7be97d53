"""Reads and records in containerd's labels which repositories an object belongs to.

containerd's own label (`SOURCE_LABEL`) has two gaps. A layer that a pull skips gets none for the new repository, and
neither does an import. And it omits the registry's port, so that two registries on one host look alike. The agent
therefore adds an *exact* label where containerd's is missing or unclear.

containerd also labels a stored layer that a failed pull has only listed. So its label counts only if it is the only
one, or if the runtime has asked for the object under that name.

A pull's exact labels follow only once it has ended, but peers need its layers at once. Until then, the port comes from
the request with which the runtime asked for the object. Without a request, it is known only to `DefaultPorts`.
"""

from __future__ import annotations

import asyncio
import re
import time
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.stores.containerd.names import SOURCE_LABEL
from mirror.stores.origins import read_names, without_doubtful

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping

    from mirror.core.oci import Digest, Repository
    from mirror.stores.containerd.client import Containerd

EXACT_LABEL: Final = "io.skvaller.origin."
"""The prefix of an exact label. The repository's full name completes it, and the value has no meaning."""
REQUESTED_MAX: Final = 4096
"""The maximum number of missing objects whose requests are remembered."""
NAMES_MAX: Final = 16
"""The maximum number of repositories that are remembered for each of them."""
LIST_FROM_OBJECTS: Final = 256
"""From this number of objects on, all labels are listed in one call."""

_PORT: Final = re.compile(r":\d+$")


class DefaultPorts:
    """Says when a label without a port means the default port. A wrong guess could make a private object public.

    The guess is for objects that no image lists, such as spare copies after a restart. It is never made for an object
    that has arrived since the start: that may be part of a direct pull, whose image will name the port.
    """

    def __init__(self) -> None:
        self.has_all_images = False
        self._started_at = time.time()
        self._hosts_with_ports: set[str] = set()

    def note_image(self, repository: Repository) -> None:
        """Record that the runtime has an image of this repository."""
        if _PORT.search(repository.registry):
            self._hosts_with_ports.add(_host(repository))

    def applies(self, guessed: Repository, arrived_at: float) -> bool:
        """Whether an object that has arrived at this Unix time is from the repository that its only label spells."""
        if _PORT.search(guessed.registry):  # the agent has written this label
            return True
        is_clear = self.has_all_images and guessed.registry not in self._hosts_with_ports
        return is_clear and arrived_at < self._started_at


async def label_origins(
    containerd: Containerd,
    namespace: str,
    listed: Mapping[Digest, Collection[Repository]],
    requested: Mapping[Digest, Collection[Repository]],
    ports: DefaultPorts,
) -> AsyncIterator[tuple[Digest, frozenset[Repository]]]:
    """Add the `listed` origins to the objects in a namespace, and yield each object with all of its origins."""
    everything = None
    if len(listed) >= LIST_FROM_OBJECTS:
        everything = {info.digest: info for info in await containerd.labelled_content(namespace, None)}
    for digest, added in listed.items():
        await asyncio.sleep(0)
        info = await containerd.content_info(namespace, digest) if everything is None else everything.get(str(digest))
        if info is None:
            continue
        names = requested.get(digest, ())
        may_guess = partial(ports.applies, arrived_at=info.created_at.seconds + info.created_at.nanos / 1e9)
        # An origin needs no exact label only if it also holds after a restart, when the requests are forgotten.
        after_restart = read_origins(info.labels, (), partial(ports.applies, arrived_at=0.0))
        lasting = read_origins(info.labels, names, may_guess) & after_restart
        if not lasting.issuperset(added):
            kept = without_doubtful(lasting, added)
            exact = {f"{EXACT_LABEL}{each}": "1" for each in kept.union(added)}
            info = await containerd.set_content_labels(namespace, digest, exact) or info
        yield digest, read_origins(info.labels, names, may_guess)


def read_origins(
    labels: Mapping[str, str], requested: Collection[Repository], may_guess: Callable[[Repository], bool]
) -> frozenset[Repository]:
    """Return an object's origins. `requested` are the names under which it was asked for before it arrived."""
    exact = set(read_names(name.removeprefix(EXACT_LABEL) for name in labels if name.startswith(EXACT_LABEL)))
    explained = set(map(_as_labelled, exact))
    origins = set(exact)
    sources = list(_sources(labels))
    for source in sources:
        if source not in explained:
            candidates = [each for each in requested if _as_labelled(each) == source]
            if not candidates and not exact and len(sources) == 1:
                candidates = list(filter(may_guess, read_names([source])))
            if len(candidates) == 1:
                origins.update(candidates)
    return frozenset(origins)


def _sources(labels: Mapping[str, str]) -> Iterable[str]:
    for label, value in labels.items():
        if label.startswith(SOURCE_LABEL):
            yield from (f"{label.removeprefix(SOURCE_LABEL)}/{name}" for name in value.split(","))


def _as_labelled(repository: Repository) -> str:
    """The name that containerd records for a repository. It has neither a port nor the brackets of an IPv6 address."""
    return f"{_host(repository)}/{repository.name}"


def _host(repository: Repository) -> str:
    return _PORT.sub("", repository.registry).strip("[]")
