"""Recognizes a rollout on the node where a container changes its image. The agent knows nothing of workloads.

| sign | when | update |
|---|---|---|
| the runtime pulls an image that no node uses, and an older version of it is in use | the first pull begins | a guess |
| an image has come into use here, and another version of it has gone out of use | each node's pod runs | confirmed |

Two images are *versions* of each other if they have the same repository and the same kind of tag. Versions that run
side by side give neither sign: each is in use already, and none replaces another.

Pure: time is an argument, and so is what the cluster knows.
"""

from __future__ import annotations

import re
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from mirror.core.oci import Digest, parse_image_name
from mirror.p2p.cluster.image_updates import Update

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mirror.p2p.cluster.keys import Use

REPLACED_S: Final = 600.0
"""The longest time between one image going and the other coming. It includes the pull."""

_HASH: Final = re.compile(r"(?<![a-z0-9])g?(?=[0-9]*[a-f])[0-9a-f]{7,}(?![a-z0-9])")
_NUMBERS: Final = re.compile(r"[0-9]+(\.[0-9]+)*")


class Detector:
    """Is told what the containers of this node use, and what its runtime pulls."""

    def __init__(self) -> None:
        self._in_use: frozenset[Use] | None = None
        self._came: dict[Use, float] = {}
        self._went: dict[Use, float] = {}

    def used(self, uses: frozenset[Use], now: float) -> list[Update]:
        """These images are in use here now. Returns the updates that this confirms."""
        before, self._in_use = uses if self._in_use is None else self._in_use, uses
        self._came = _recent(self._came, now) | dict.fromkeys(sorted(uses - before), now)
        self._went = _recent(self._went, now) | dict.fromkeys(sorted(before - uses), now)
        updates = []
        for new in [each for each in self._came if each in uses]:
            replaced = [old for old in self._went if old not in uses and _are_versions(old, new)]
            if replaced:
                old = max(reversed(replaced), key=lambda old: _closeness(old, new))
                del self._came[new], self._went[old]
                updates.append(Update(old.digest, new, confirmed=True))
        return updates

    def pulls(self, new: Use, elsewhere: Mapping[Use, int], now: float) -> Update | None:
        """The runtime begins to pull an image. `elsewhere` counts the other nodes that use each of its repository."""
        own = {*(self._in_use or ()), *_recent(self._went, now)}
        known = sorted({*own, *elsewhere})
        older = [old for old in known if _are_versions(old, new) and _may_be_older(old, new)]
        if not older or any(each.digest == new.digest for each in known):
            return None
        old = max(older, key=lambda old: (_closeness(old, new), old in own, elsewhere.get(old, 0)))
        return Update(old.digest, new, confirmed=False)


def kind_of(image: str) -> str:
    """An image's name without what changes from version to version: `app:1.27-alpine` gives `app:#-alpine`."""
    repository, reference = parse_image_name(image)
    if isinstance(reference, Digest):
        return f"{repository}@"
    return f"{repository}:{_NUMBERS.sub('#', _HASH.sub('#', str(reference)))}"


def _are_versions(one: Use, other: Use) -> bool:
    return one.digest != other.digest and kind_of(one.image) == kind_of(other.image)


def _may_be_older(old: Use, new: Use) -> bool:
    """Commit hashes and digests have no order."""
    before, after = _version(old), _version(new)
    return not before or not after or before[: len(after)] <= after


def _closeness(old: Use, new: Use) -> tuple[bool, int]:
    """16.2 follows 16.1 rather than 15.4, and a tag that has moved follows itself."""
    same = takewhile(lambda pair: pair[0] == pair[1], zip(_version(old), _version(new), strict=False))
    return old.image == new.image, len(list(same))


def _version(use: Use) -> list[int]:
    reference = parse_image_name(use.image)[1]
    return [] if isinstance(reference, Digest) else list(map(int, re.findall("[0-9]+", _HASH.sub("", str(reference)))))


def _recent(times: Mapping[Use, float], now: float) -> dict[Use, float]:
    return {use: at for use, at in times.items() if at > now - REPLACED_S}
