"""One copy from the registry, however many nodes want the same image at the same moment.

**Leases.** For a blob that no node holds, one node *leads*: it fetches the blob from the registry, and the others
*follow* it while the bytes arrive. The blob's *coordinator* decides which node leads. It is the member that the
rendezvous hash of (registry, digest) ranks first, so all nodes ask the same one without agreeing on it. The first node
to claim gets the *lease*, and renews it while bytes arrive. A coordinator has only soft state. If it does not answer,
the next in rank is asked, which knows as much: a leader renews its lease at all three that may be asked.

**Zones.** Each zone has a coordinator, and the leaders of the zones ask the cluster's, so one copy crosses into each
zone. A zone's leader that has nothing for `leases.STARVED_S` is replaced. A leader asks again before it accepts its
first bytes, so only one of them does. If a leader has dropped the start of a blob
(`mirror.p2p.transfers.spool_window`), another node leads the late ones, and leaves the registry once a peer has
finished.

**Following.** A node streams from another's transfer, at any offset. A node that serves enough others names them
instead (`mirror.p2p.peers.upload_slots`). So the nodes form a chain for each blob, or a tree in a large zone. Each
response lists the nodes that its bytes pass through (its *lineage*), so no node follows itself. A node that alone
cannot reach the leader is sent to another follower. A follower leaves a peer that holds bytes back while others serve
much faster.

**Slow sources.** Any download from a peer moves to a source that proves to be several times as fast, even from a holder
to the registry. An agent that is short of CPU gives up its lease, and may leave a blob to its runtime.

**Crowds.** In a zone that is too large for a chain, the coordinator refers most followers to earlier ones, and reports
whether the leader makes progress. While it does, no follower escapes. A blob in pieces then counts as queued, and its
response starts without it. A stream has to start within `plan.Timing.progress_hold_s`, before its runtime gives up.

**Failover.** When a leader is lost, refused by the registry or stuck, the node that has most bytes leads, from its own
offset. Credentials never go to another node: a new leader that needs some ends its response, and its runtime comes back
with its own. If two nodes lead at once, one switches to the other.

**Bounds.** Otherwise no search for a source begins after `plan.Timing.hold_s`, or after `progress_hold_s` if the leader
is full. Only a request for pieces may finish later, by `progress_hold_s`. Then the node goes to the registry
without a lease (an *escape*). The coordinator lets a growing number do so some seconds earlier. After a 429, or a 5xx
with Retry-After, the whole cluster leaves the registry alone for that time, two minutes at most. A runtime that cannot
wait so long is sent to the registry itself.

| module | job |
|---|---|
| `plan` (pure) | what this node does next: the state table |
| `leases` (pure) | what a coordinator decides |
| `referrals` (pure) | which node a follower asks first in a large zone |
| `messages` (pure) | what nodes and coordinators say |
| `source` | carries out a plan |
| `claims`, `batches` | ask the coordinators, several questions at a time |
| `leading` | renews a lease with the blob's progress |
| `pace` | answers a follower that asks whether this node is too slow |
| `overtaking` | the rule for slow sources |
| `direct_download` | leaves a blob to the runtime when the agent is short of CPU |
| `anonymous_token` | lets a client without a token move to the registry |
| `read_ahead` | starts the transfers that a runtime will ask for next |
| `layer_order` | neighbours in a chain fetch the same layers at the same time |
| `tag_lookups` | the same leases for resolving a tag |
| `rollout_view` | shows a rollout to people |
"""

from mirror.p2p.coordination.claims import Claims, Coordinator
from mirror.p2p.coordination.pace import Pace
from mirror.p2p.coordination.source import Herd, Holders, Unshared
from mirror.p2p.coordination.tag_lookups import SharedTags

__all__ = ["Claims", "Coordinator", "Herd", "Holders", "Pace", "SharedTags", "Unshared"]
