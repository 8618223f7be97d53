"""Says whether the lasting nodes have the pushed images, and why not. `mirror.push.lasting` makes those copies."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.coverage.causes import Cause
from mirror.admin.coverage.totals import some_names

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Set

    from mirror.core.oci import Digest

_NO_NODE: Final = (
    "No lasting node takes pushed images. If you set push_nodes, clear it or add the lasting nodes. Otherwise upgrade "
    "the agents on {nodes}, give them the same settings, and run `skvaller drain --undo` there."
)
_DECLINED: Final = (
    "{node} cannot take a copy: {reason}. If it lacks space, remove pushed images, raise push_bytes_max, or add disk "
    "space. The agents keep trying."
)


class PushedCopies:
    """The copies at one moment. `view` is from `mirror.push.service.PushService.copies`, or empty without push.

    `digest_of` resolves the name of a pushed image.
    """

    def __init__(self, view: Mapping[str, Any], digest_of: Callable[[str], Digest | None]) -> None:
        self._digest_of = digest_of
        self._takers = set(view.get("lasting", ()))
        self.images = view.get("images", ())
        self._by_digest = defaultdict(list)
        for image in self.images:
            self._by_digest[image["digest"]].append(image)

    def holders(self, name: str, advertising: Set[str]) -> Set[str]:
        """Return the nodes that keep an image.

        A node also advertises a manifest while it is drained, and for a while after it has dropped its copy. So
        `advertising` applies only to a manifest without a name of its own, such as one platform of an index.
        """
        images = self._by_digest.get(self._digest_of(name))
        return {node for image in images for node in image["holders"]} if images else advertising

    def obstacle(self, name: str, lasting: Set[str]) -> tuple[Cause | None, str]:
        """Return why no lasting node copies an image, with the remedy. The cause is None if one does."""
        if not (takers := self._takers & lasting):
            return Cause.NO_NODE, _NO_NODE.format(nodes=some_names(lasting))
        # Any image may contain a manifest that has no name.
        for image in self._by_digest.get(self._digest_of(name)) or self.images:
            if takers <= image["declined"].keys():
                return Cause.DECLINED, _DECLINED.format(node=min(takers), reason=image["declined"][min(takers)])
        return None, ""
