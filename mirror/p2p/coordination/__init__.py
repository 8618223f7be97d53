"""Makes the cluster download one copy from the registry, however many nodes want the same image at the same moment.

**Leases.** For a blob that no node holds, one node *leads*: it fetches the blob from the registry, and the others
*follow* it while the bytes arrive. The blob's *coordinator* decides which node leads. The coordinator is the member
that the rendezvous hash of (registry, digest) ranks first, so all nodes ask the same member without having to agree on
it. A node asks by sending a *claim*. The first node to claim gets the *lease*, and renews it while bytes arrive. A
coordinator keeps its state only in memory. If it does not answer, the next member in rank is asked. That member knows
the leader too, because a leader renews its lease at the first three members in rank.

**Zones.** Each zone has its own coordinator and leader. The zones' leaders then claim at the cluster's coordinator, so
one copy crosses into each zone. A zone's leader that gets no bytes for `leases.STARVED_S` is replaced. A zone's leader
confirms its lease before it accepts its first bytes, so a replaced leader does not download a second copy. If a leader
has dropped the start of a blob (`mirror.p2p.transfers.spool_window`), another node leads the nodes that came late. That
node switches from the registry to a peer once a peer has the whole blob.

**Following.** A node streams from another node's transfer, at any offset. A node that already serves enough readers
refers new ones to those readers (`mirror.p2p.peers.upload_slots`). So the nodes form a chain for each blob, or a tree
in a large zone. Each response lists the nodes that its bytes pass through (its *lineage*), so no node follows itself.
If only one node cannot reach the leader, that node is sent to another follower. A follower leaves a peer that has the
bytes but sends them much more slowly than other peers do.

**Slow sources.** A stream from a peer moves to a source that proves to be several times as fast, even from a holder to
the registry. An agent that is short of CPU gives up its lease, and may let its runtime download a blob directly.

**Large zones.** In a zone that is too large for a chain (a *crowd*), the coordinator refers most followers to earlier
followers, and reports whether the leader makes progress. While the leader does, the coordinator sends none of them to
the registry. A blob that comes in pieces then counts as queued, and its response to the runtime starts before the first
piece arrives. A stream has to start within `plan.Timing.progress_hold_s`, before the runtime gives up.

**Failover.** When a leader is lost, refused by the registry or stuck, the node that has the most bytes leads, from its
own offset. Credentials never go to another node. A new leader that needs credentials ends its response, and its runtime
retries with its own credentials. If two nodes lead at once, one switches to the other.

**Time limits.** A node starts no new search for a source after `plan.Timing.hold_s`, or after `progress_hold_s` while
the blob is spreading in a large zone. A running request for pieces may continue until `progress_hold_s`. The node then
goes to the registry without a lease, which is called an *escape*. The coordinator lets a growing number of nodes escape
some seconds earlier. After a 429, or a 5xx with Retry-After, nodes that claim the blob are told not to ask the registry
for that time, two minutes at most. A runtime that cannot wait so long is sent to the registry itself.

| module | job |
|---|---|
| `plan` (no I/O) | what this node does next: the state table |
| `leases` (no I/O) | what a coordinator decides |
| `referrals` (no I/O) | which node a follower asks first in a large zone |
| `messages` (no I/O) | the messages between nodes and coordinators |
| `source` | carries out a plan |
| `claims`, `batches` | send requests to the coordinators, several in one message |
| `leading` | renews a lease with the blob's progress |
| `pace` | answers a follower that asks whether this node is too slow |
| `overtaking` | moves a download from a slow peer to a faster source |
| `direct_download` | leaves a blob to the runtime when the agent is short of CPU |
| `anonymous_token` | lets a client without a token move to the registry |
| `read_ahead` | starts the transfers that a runtime will ask for next |
| `layer_order` | makes neighbours in a chain fetch the same layers at the same time |
| `tag_lookups` | uses leases to resolve a tag once for a zone |
| `rollout_view` | collects the state of a rollout for display |
"""

from mirror.p2p.coordination.claims import Claims, Coordinator
from mirror.p2p.coordination.pace import Pace
from mirror.p2p.coordination.source import Herd, Holders, Unshared
from mirror.p2p.coordination.tag_lookups import SharedTags

__all__ = ["Claims", "Coordinator", "Herd", "Holders", "Pace", "SharedTags", "Unshared"]
