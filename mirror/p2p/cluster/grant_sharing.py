"""Decides which grants a node advertises.

A node advertises its own answers, so that all running agents learn them. For new and returning nodes, a few members
also *adopt* each grant. Gossip needs ten times the table's memory for a key, so a busy cluster shares only the grants
with the best ranks (`mirror.p2p.cluster.grant_table`): lasting passwords and their refusals, and then new tokens.
"""

import asyncio
from collections import Counter
from heapq import nlargest
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.grant_table import REGISTRY_CLIENTS_MAX, Grant

if TYPE_CHECKING:
    import random

    from gossip import Node
    from mirror.p2p.cluster.grant_table import GrantTable

GRANT_KEYS_MAX: Final = 4096
"""The maximum number of keys that one node advertises."""
SHARED_MAX: Final = 16384
"""The number of grants that a cluster shares. Those that are alone in their group are shared beyond that."""
OWNERS: Final = 3
"""The number of members that should advertise each grant."""
STEP_KEYS: Final = 512
"""The number of keys that are reviewed before other tasks may run."""

_ALL_RANKS: Final = 2 * REGISTRY_CLIENTS_MAX


class GrantSharing:
    """Call `forget` for each grant that leaves the `table`, `adopt` every few seconds, and `review` now and then."""

    def __init__(self, node: Node, table: GrantTable, rng: random.Random) -> None:
        self._node = node
        self._table = table
        self._rng = rng
        self._advertised: dict[bytes, bool] = {}  # by key, whether it was published since the last review
        self._rare: dict[bytes, int] = {}  # the keys to review, each with the reviews that found too few owners
        self._rank_max = _ALL_RANKS

    def publish(self, grant: Grant) -> None:
        """Advertise this node's own answer."""
        self._make_space(0)
        self._advertise(grant.key, is_news=True)

    def offer(self, grant: Grant) -> None:
        """Consider a grant for adoption."""
        self._rare.setdefault(grant.key, 0)

    def forget(self, key: bytes) -> None:
        """Stop advertising a grant."""
        self._rare.pop(key, None)
        if self._advertised.pop(key, None) is not None:
            self._node.remove(key)

    async def review(self) -> None:
        """Withdraw the grants that are no longer shared, and look for those whose owners have left."""
        self._rank_max = self._find_rank_max()
        for key, is_news in list(self._advertised.items()):
            self._advertised[key] = False
            if not is_news and self._rank(key) > self._rank_max:
                self.forget(key)
        for number, grant in enumerate(self._table.grants(self._rank_max), 1):
            if self._is_rare(grant.key) and self._table.get(grant.identity, grant.client) == grant:
                self.offer(grant)
            if number % STEP_KEYS == 0:
                await asyncio.sleep(0)

    async def adopt(self) -> None:
        """Advertise the keys that have too few owners, the best ranks first.

        All members see such a key at once, so each takes it with a chance that gives about `OWNERS` new owners. The
        chance doubles while the key stays rare, because the other members may not know it.
        """
        members = len(self._node.members()) if self._rare else 0
        rank_max = self._rank_max
        for number, (rank, key) in enumerate(sorted((self._rank(each), each) for each in self._rare), 1):
            reviews = self._rare.pop(key, None)
            if reviews is not None and rank <= rank_max and self._is_rare(key):
                if self._rng.random() * members >= OWNERS * 2**reviews:
                    self._rare[key] = reviews + 1
                elif self._make_space(rank):
                    self._advertise(key, is_news=False)
                else:
                    rank_max = 0
            if number % STEP_KEYS == 0:
                await asyncio.sleep(0)

    def _is_rare(self, key: bytes) -> bool:
        return key not in self._advertised and len(self._node.holders(key, OWNERS)) < OWNERS

    def _find_rank_max(self) -> int:
        """Return the rank up to which the grants fit, with space left for news."""
        nodes = max((len(self._node.members()) + 1) / OWNERS, 1)
        budget = min(SHARED_MAX, nodes * GRANT_KEYS_MAX * 3 / 4)
        counts = [0] * _ALL_RANKS
        for size, groups in Counter(self._table.sizes()).items():
            for rank in range(size, 2 * size):
                counts[rank] += groups
        return next((max(rank - 1, 1) for rank, total in enumerate(accumulate(counts)) if total > budget), _ALL_RANKS)

    def _make_space(self, rank: int) -> bool:
        """At the limit, withdraw up to an eighth of the keys that rank after `rank`. Return whether one fits."""
        if len(self._advertised) >= GRANT_KEYS_MAX:
            ranks = {key: self._rank(key) for key in self._advertised}
            worst = nlargest(max(GRANT_KEYS_MAX // 8, 1), ranks, key=ranks.__getitem__)
            for key in worst:
                if ranks[key] > max(rank, min(ranks[worst[0]] - 1, 1)):  # lasting grants go only if all are lasting
                    self.forget(key)
        return len(self._advertised) < GRANT_KEYS_MAX

    def _advertise(self, key: bytes, *, is_news: bool) -> None:
        self._rare.pop(key, None)
        if self._node.add(key):
            self._advertised[key] = is_news

    def _rank(self, key: bytes) -> int:
        grant = Grant.parse(key)
        assert grant is not None
        return self._table.rank(grant)
