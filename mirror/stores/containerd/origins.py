"""Reads and records in containerd's labels which repositories an object belongs to.

containerd's own label (`SOURCE_LABEL`) has two gaps. A layer that a pull skips gets none for the new repository, and
neither does an import. And it omits the registry's port, so that two registries on one host look alike. The agent
therefore adds an *exact* label where containerd's is missing or unclear.

containerd also labels a stored layer that a failed pull has only listed. So its label counts only if it is the only
one, or if the runtime has asked for the object under that name.

A pull's exact labels follow only once it has ended, but peers need its layers at once. Until then, the port comes from
the request with which the runtime asked for the object. Without a request, it is known only to `DefaultPorts`.
"""

import re
import time
from contextlib import aclosing
from functools import cache, partial
from typing import TYPE_CHECKING, Final

from mirror.stores.containerd.connection import call_each
from mirror.stores.containerd.names import SOURCE_LABEL
from mirror.stores.origins import read_names, without_doubtful

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping

    from mirror.core.oci import Digest, Repository
    from mirror.stores.containerd.api.content_pb2 import Info
    from mirror.stores.containerd.client import Containerd

EXACT_LABEL: Final = "io.skvaller.origin."
"""The prefix of an exact label. The repository's full name completes it, and the value has no meaning."""
REQUESTED_MAX: Final = 4096
"""The maximum number of missing objects whose requests are remembered."""
NAMES_MAX: Final = 16
"""The maximum number of repositories that are remembered for each of them."""
LIST_FROM_OBJECTS: Final = 256
"""From this number of objects on, all labels are listed in one call."""

_ORIGIN_LABELS: Final = (EXACT_LABEL, SOURCE_LABEL)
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

    def is_old(self, info: Info) -> bool:
        """Whether an object arrived before the start."""
        return info.created_at.seconds + info.created_at.nanos / 1e9 < self._started_at

    def applies(self, guessed: Repository, *, is_old: bool) -> bool:
        """Whether an object is from the repository that its only label spells."""
        if _PORT.search(guessed.registry):  # the agent has written this label
            return True
        is_clear = self.has_all_images and guessed.registry not in self._hosts_with_ports
        return is_clear and is_old


async def label_origins(
    containerd: Containerd,
    namespace: str,
    listed: Mapping[Digest, Collection[Repository]],
    requested: Mapping[Digest, Collection[Repository]],
    ports: DefaultPorts,
) -> dict[Digest, frozenset[Repository]]:
    """Add the `listed` origins to the objects in a namespace, and return all origins of each."""

    # The objects of a repository are alike, so they share one decision and one result.
    @cache
    def decide(
        labels: frozenset[tuple[str, str]], added: frozenset[Repository], names: frozenset[Repository], *, is_old: bool
    ) -> tuple[frozenset[Repository], dict[str, str]]:
        """Return an object's origins, and the labels that it needs."""
        origins = read_origins(dict(labels), names, partial(ports.applies, is_old=is_old))
        # An origin needs no exact label only if it also holds after a restart, when the requests are forgotten.
        lasting = origins & read_origins(dict(labels), (), partial(ports.applies, is_old=True))
        if lasting >= added:
            return origins, {}
        return origins, {f"{EXACT_LABEL}{each}": "1" for each in without_doubtful(lasting, added) | added}

    def read(digest: Digest, info: Info) -> dict[str, str]:
        labels = frozenset((name, info.labels[name]) for name in info.labels if name.startswith(_ORIGIN_LABELS))
        names = frozenset(requested.get(digest, ()))
        found[digest], needed = decide(labels, frozenset(listed[digest]), names, is_old=ports.is_old(info))
        return needed

    found: dict[Digest, frozenset[Repository]] = {}
    unlabelled: dict[Digest, dict[str, str]] = {}
    async with aclosing(_records(containerd, namespace, listed)) as records:
        async for digest, info in records:
            if needed := read(digest, info):
                unlabelled[digest] = needed
    # The labels are written only now, because the listing has a time limit.
    writes = call_each(lambda each: containerd.set_content_labels(namespace, each, unlabelled[each]), unlabelled)
    async for digest, labelled in writes:
        if labelled:
            read(digest, labelled)
    return found


async def _records(
    containerd: Containerd, namespace: str, digests: Collection[Digest]
) -> AsyncGenerator[tuple[Digest, Info]]:
    """Yield those of the objects that the namespace has. All records at once would take much memory."""
    if len(digests) < LIST_FROM_OBJECTS:
        async for digest, info in call_each(partial(containerd.content_info, namespace), digests):
            if info:
                yield digest, info
        return
    by_hash = {digest.hex: digest for digest in digests}
    async with aclosing(containerd.list_content(namespace)) as parts:
        async for part in parts:
            for info in part:
                if wanted := by_hash.get(info.digest.partition(":")[2]):
                    yield wanted, info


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
