"""A node's statistics: counters, which only grow, and gauges, which are computed on request."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class Counters:
    """Counts since the node was created.

    `dropped` counts messages by reason:

    - malformed, oversized, cluster, version: the message could not be decoded or is not for this cluster;
    - own_name: the sender has this node's name;
    - stale_epoch: the sender has since restarted or left;
    - unknown_owner: a head, delta or snapshot whose owner or epoch is unknown, or whose owner's keys were dropped;
    - part: a part of a state transfer that was not expected, or was inconsistent;
    - unsent: the send queue to a member was full, its address is invalid, or too many connections were in use;
    - question: the application could not parse the request, or has set no handler;
    - handler: the application's handler failed, or returned an invalid response;
    - answer: a response without a pending request.
    """

    messages_in: int = 0
    messages_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    dropped: Counter[str] = field(default_factory=Counter)
    duplicates: int = 0
    """Deltas that were already applied. These are normal, because every neighbour forwards every update."""
    gaps: int = 0
    """Published messages and deltas that revealed the loss of an earlier one."""
    pulls: int = 0
    """Requests that this node sent for missing changes of sets."""
    syncs: int = 0
    """Anti-entropy rounds that found a difference."""
    rebases: int = 0
    """Times that this node moved its copy of a set to the owner's new epoch without receiving the keys again."""
    audit_mismatches: int = 0
    """Times that a copy of a set contradicted its owner's hash or a delta, and was dropped and pulled again. This
    indicates a bug, or an owner that was restored from a memory snapshot.
    """
    conflicts: int = 0
    """Times that another node with this node's name was found, or was very likely running."""
    suspicions: int = 0
    """Suspicions that this node raised itself."""
    downs: int = 0
    """Times that this node learned that a member is DOWN."""
    refutations: int = 0
    """Times that this node refuted a SUSPECT or DOWN record of itself."""
    refused_keys: int = 0
    """Keys of this node that exceed a limit and are not advertised."""
    refused_connections: int = 0
    """Connections that did not prove the cluster secret, including those that a non-member closed during the
    handshake.
    """


@dataclass(frozen=True, slots=True)
class Gauges:
    """The current state of a node.

    - `members_normal`, `members_last`, `members_hidden`: the number of other members with each visibility.
    - `keys`: the number of distinct keys in the index.
    - `pairs`: the number of (key, holder) pairs in the index.
    - `index_bytes`: an estimate of the memory that the keys and pairs take.
    - `owners_behind`: the number of sets of which this node is pulling a newer version. A set may still count for a
      second after that version has arrived.
    - `lag_seconds`: how long the oldest of those sets has been counted.
    """

    members_normal: int
    members_last: int
    members_hidden: int
    keys: int
    pairs: int
    index_bytes: int
    owners_behind: int
    lag_seconds: float
