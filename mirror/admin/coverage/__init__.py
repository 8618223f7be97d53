"""Reports which images a node could pull while their registry is down. Such an image is *covered*.

Gossip already tells every node which images run where, and which nodes hold each object. Only an image's manifests say
which objects belong to it, so they are read from this node's store or from a peer, and never from a registry.

Read `assessment.py` first. `risks.py` has the reasons and remedies, and `report.py` serves the result with
the sums of `totals.py`. `spare_copies.py` and `gaps.py` say whether the cover will last, and `alerting.py` counts that.
`causes.py` says why a copy is missing, `space.py` whether all copies fit, and `exemptions.py` why an image is left out.
`pushed_copies.py` has the lasting copies of pushed images, and `unlinked.py` the layers that have no link.
`node_checks.py` asks the nodes whether their runtimes use the mirror, which each finds out with `pull_tests.py`.
`stopped_agents.py` remembers the images of nodes whose agent has stopped, and `node_notes.py` names unchecked nodes.
`missing_grants.py` says why the pods of a private image would be refused, and `workload_secrets.py` names them.
Only `registry_check.py` sends requests to registries, and only when the operator asks for that. Every report asks the
runtime's caches (`mirror.upstream.cache_check`).

Reports have these small inaccuracies, besides those in `assessment.py`:

- They see a new container after about two seconds, and a result is reused for ten times as long as it took to compute.
- An agent that restarts in an outage forgets that the registry lacked an image.
- An image that does not run is checked for the platforms that run its repository, or else for all that it suits.
- The count of images without a container omits untagged ones, and may include the pause image.
- `--wait` ends at a refused login, even if the login service recovers later.
"""
