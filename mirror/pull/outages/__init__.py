"""Decides whether a registry is down, in which case a tag may resolve to its last known image.

| the answer of the registry, or of a cache that works | the pull gets the last known image |
|---|---|
| none, 429, a 5xx other than 501, or Harbor's 401 for a lost database | yes, unless another host answers |
| 404 from a proxy, even for `/v2/`, so that it has lost its registry | if the registry has resolved the tag before |
| 404 from the registry | only with `deleted = "keep"` |
| 401 or 403, or another 4xx from a cache, except 408 | only with `refused = "keep"` |
| another 4xx, or 501, from the registry | no |

A refusal is no outage, even if a firewall blocks the other hosts. If only the registry's blob store fails, tags resolve
as usual, and layers come from the nodes that have them.

For a tag without a last known image, the agent retries for up to 12 seconds after a 429, and 6 after a server error.
It then leaves the pull to the runtime.

A pull can get another image than a direct one would, where no agent can know better:

- A server looks hung if even a made-up tag takes over 52 seconds, or over 16 just after a hang. With Basic
  authentication, those limits are 12 and 8 seconds, because a password is repeated as late as possible
  (`mirror.upstream.hangs`).
- A cache answers only the agent with 404. The pod then gets the registry's image. If a firewall blocks the registry,
  it gets the last known image, even if the tag was deleted in the cache.
- The agent uses a registry's old address for some more seconds (`mirror.upstream.dns`). If a new file replaces the
  node's /etc/hosts, the agent's pod sees that only after a restart.
- A registry other than Harbor blocks a public image's digest, but lets its tag pass. Only a download would show that,
  and registries count it as a pull.

Read `verdict.py` first.
"""
