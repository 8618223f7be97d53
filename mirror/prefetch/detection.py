"""Detects a rollout from the image changes on this node. The agent knows nothing about Kubernetes workloads.

A `Use` is an image's name with its digest. An image is *in use* on a node while a container there uses it.

The result is an *update*, which says that a new image replaces an old one. There are two kinds:

- *Unconfirmed*: the runtime pulls an image that no node uses, and an older version is in use. This is detected as soon
  as the rollout's first pull begins.
- *Confirmed*: an image has come into use here, and another version of it has gone out of use. This is detected on each
  node once its new pod runs and its old pod has stopped.

Two different images are *versions* of each other if their names differ at most in version numbers and commit hashes,
like `app:1.27-alpine` and `app:1.28-alpine` (`kind_of`). Versions that run side by side cause no update: each is
already in use, and none replaces another.

A rollback or a promoted canary is recognized only as a confirmed update, once the first node has replaced its
container. A rollback to a private image by digest is followed only if the agent has seen that digest before
(`mirror.prefetch.update_checks`).

This module does no I/O: the time and the state of the cluster are arguments.
"""

import re
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from mirror.core.oci import Digest, parse_image_name
from mirror.p2p.cluster.image_updates import Update

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mirror.p2p.cluster.keys import Use

REPLACED_S: Final = 600.0
"""The maximum time between one image going out of use and its replacement coming into use, including the pull."""

_HASH: Final = re.compile(r"(?<![a-z0-9])g?(?=[0-9]*[a-f])[0-9a-f]{7,}(?![a-z0-9])")
_NUMBERS: Final = re.compile(r"[0-9]+(\.[0-9]+)*")


class Detector:
    """Derives updates from the images that this node's containers use and that its runtime pulls."""

    def __init__(self) -> None:
        self._in_use: frozenset[Use] | None = None
        # When each image came into use here, and when each went out of use. An update consumes one entry of each.
        self._started: dict[Use, float] = {}
        self._stopped: dict[Use, float] = {}

    def used(self, uses: frozenset[Use], now: float) -> list[Update]:
        """Record the images that are in use here now. Returns the updates that the change confirms.

        The first call returns none, because there is no earlier state to compare with.
        """
        before = uses if self._in_use is None else self._in_use
        self._in_use = uses
        self._started = _recent(self._started, now) | dict.fromkeys(sorted(uses - before), now)
        self._stopped = _recent(self._stopped, now) | dict.fromkeys(sorted(before - uses), now)
        updates = []
        for new in [each for each in self._started if each in uses]:
            replaced = [old for old in self._stopped if old not in uses and _are_versions(old, new)]
            if replaced:
                old = max(reversed(replaced), key=lambda old: _closeness(old, new))
                del self._started[new], self._stopped[old]
                updates.append(Update(old.digest, new, confirmed=True))
        return updates

    def pulls(self, new: Use, elsewhere: Mapping[Use, int], now: float) -> Update | None:
        """Return the unconfirmed update that a pull of `new` suggests, if any.

        `elsewhere` has the number of other nodes that use each image of the same repository. If several older versions
        are in use, the closest one counts as replaced. A tie goes to one that this node uses, and then to the most
        widely used.
        """
        used_here = {*(self._in_use or ()), *_recent(self._stopped, now)}
        used_anywhere = sorted({*used_here, *elsewhere})
        older = [old for old in used_anywhere if _are_versions(old, new) and _may_be_older(old, new)]
        if not older or any(each.digest == new.digest for each in used_anywhere):
            return None
        old = max(older, key=lambda old: (_closeness(old, new), old in used_here, elsewhere.get(old, 0)))
        return Update(old.digest, new, confirmed=False)


def kind_of(image: str) -> str:
    """Return an image's name with its version numbers and commit hashes masked.

    For example, the tag `1.27-alpine` becomes `#-alpine`. All digests of a repository are of one kind.
    """
    repository, reference = parse_image_name(image)
    if isinstance(reference, Digest):
        return f"{repository}@"
    return f"{repository}:{_NUMBERS.sub('#', _HASH.sub('#', str(reference)))}"


def _are_versions(one: Use, other: Use) -> bool:
    return one.digest != other.digest and kind_of(one.image) == kind_of(other.image)


def _may_be_older(old: Use, new: Use) -> bool:
    """Whether `old` can be an earlier version than `new`.

    Only as many numbers are compared as `new` has, so `1.27.3` can be earlier than `1.27`, a tag that moves. The result
    is True if either has no version number, because commit hashes and digests have no order.
    """
    before = _version(old)
    after = _version(new)
    return not before or not after or before[: len(after)] <= after


def _closeness(old: Use, new: Use) -> tuple[bool, int]:
    """Return a sort key for how likely `old` is the predecessor of `new`.

    The same tag ranks highest, and then the longest common version prefix: as a predecessor of 16.2, 16.1 ranks above
    15.4.
    """
    same = takewhile(lambda pair: pair[0] == pair[1], zip(_version(old), _version(new), strict=False))
    return old.image == new.image, len(list(same))


def _version(use: Use) -> list[int]:
    reference = parse_image_name(use.image)[1]
    return [] if isinstance(reference, Digest) else list(map(int, re.findall("[0-9]+", _HASH.sub("", str(reference)))))


def _recent(times: Mapping[Use, float], now: float) -> dict[Use, float]:
    return {use: at for use, at in times.items() if at > now - REPLACED_S}
