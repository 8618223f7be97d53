"""The state that the parts of one replica share."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import random

    from gossip.config import Config
    from gossip.counters import Counters
    from gossip.protocol.comparison import StateHash
    from gossip.state.lookup import Lookup
    from gossip.state.membership import Membership
    from gossip.state.or_set import ORSet


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """The data of one replica.

    - `membership` has the records of the members, and `set` has the keys of all owners.
    - `lookup` and `hash` are derived from those two. `lookup` answers queries, and `hash` is what anti-entropy
      compares.
    """

    config: Config
    membership: Membership
    set: ORSet
    lookup: Lookup
    hash: StateHash
    counters: Counters
    rng: random.Random
