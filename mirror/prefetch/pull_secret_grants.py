"""Gets the passwords in `prefetch_auth_file` their grants, so that pods with the same pull secret start in an outage.

One node asks for the whole cluster, because a wrong password on every node would lock its account. It checks each
repository that some node stores, runs or lists (`mirror.pull.access.password_checks`).

Only agents in pods take part. Elsewhere the outage check passes with any grant, and this password may be no client's.
"""

import asyncio
import time
from collections import defaultdict
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Final

from mirror.core.oci import parse_image_name
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.keys import UseFlag, tag_of
from mirror.p2p.cluster.rendezvous import by_weight
from mirror.prefetch.cover.wanted_images import STEP_IMAGES
from mirror.prefetch.new_node import StartupWait
from mirror.pull.access.password_checks import PasswordCheck, PasswordVerdict
from mirror.upstream.login_hosts import Keyring

if TYPE_CHECKING:
    from typing import NoReturn

    from gossip import Node
    from mirror.core.oci import Reference, Repository
    from mirror.p2p.cluster.images_in_use import ClusterUses
    from mirror.prefetch.cover.listed import ListedImages
    from mirror.prefetch.login_files import LoginFiles
    from mirror.pull.access.password_checks import PasswordChecks

REVIEW_S: Final = 5.0
"""How often a small cluster's repositories are listed, so that a restore sees its grant. Most cost no request."""
REVIEW_S_MAX: Final = 60.0
"""The same in a large cluster, and how often the other nodes see whether it is their turn."""
CPU_SHARE_MAX: Final = 0.005
IMAGES_MAX: Final = 3
"""How many of a repository's images are tried. The registry may have deleted some."""
SETTING: Final = "prefetch_auth_file"


class PullSecretGrants:
    """Keep `run` running."""

    def __init__(
        self, node: Node, uses: ClusterUses, listed: ListedImages, files: LoginFiles, checks: PasswordChecks
    ) -> None:
        self._node = node
        self._uses = uses
        self._listed = listed
        self._files = files
        self._checks = checks

    async def run(self) -> NoReturn:
        """Check the passwords whenever it is this node's turn, until cancelled."""
        clock = asyncio.get_running_loop().time
        wait = StartupWait(clock())
        knows_cluster = False
        while True:
            pause_s = REVIEW_S_MAX if knows_cluster else REVIEW_S
            knows_cluster = knows_cluster or self._knows_cluster(wait, clock())
            askers = [each.name for each in self._uses.advertisers(UseFlag.PULL_SECRET.value)]
            if knows_cluster and by_weight(askers, b"pull secret")[:1] == [self._node.me.name]:
                began = time.thread_time()
                for repository, references in (await self._images()).items():
                    await self._check(repository, references)
                pause_s = min(max(REVIEW_S, (time.thread_time() - began) / CPU_SHARE_MAX), REVIEW_S_MAX)
            await asyncio.sleep(to_tick(pause_s))

    def _knows_cluster(self, wait: StartupWait, now: float) -> bool:
        is_behind = bool(self._node.gauges().owners_behind)
        return wait.is_over(now, self._node.members(), self._uses.who(UseFlag.TOLD), behind=is_behind)

    async def _images(self) -> dict[Repository, list[Reference]]:
        """Return some images of each repository. Those in use come first."""
        images = defaultdict["Repository", list["Reference"]](list)
        names = [*(use.image for use in self._uses.named()), *self._listed.images]
        tags = filter(None, map(tag_of, self._node.groups()))
        for number, (repository, reference) in enumerate(chain(map(parse_image_name, names), tags)):
            if len(images[repository]) < IMAGES_MAX and reference not in images[repository]:
                images[repository].append(reference)
            if number % STEP_IMAGES == 0:
                await asyncio.sleep(0)
        return images

    async def _check(self, repository: Repository, references: list[Reference]) -> None:
        await asyncio.sleep(0)
        if not (password := await self._files.pull_secret(repository)):
            return
        keyring = Keyring(SETTING, self._files.pull_secret, is_pull_secret=True)
        for reference in references:
            verdict = await self._checks.check(PasswordCheck(repository, reference, password, SETTING, keyring), inf)
            if verdict is not PasswordVerdict.REFUSED:
                return
