"""Images that are pushed to the cluster itself: `skvaller.internal`, a registry that only the agents answer for.

An agent loads this package only with `push = true`. Read `service.py` first.

    service       puts the parts together for `mirror.app`
    api, drain    the push half of the OCI distribution API, and the endpoint that empties this node
    token, token_guard    the push token, and what keeps it from registries
    names         what pushing and removing a name mean
    source        pulls of pushed images: by tag, from this node's directory, and from the holders
    registries_file    tells `skvaller configure` which registries have pushed images

    replica       builds and runs this node's part in replication, with the durations in `timing`:
      commits       confirms pushes and removals
      replicator    decides which copies to take or drop; `copier` takes them, and `fetcher` downloads their objects
      balancer      moves images to emptier nodes
      handover      passes all copies on, in a drain or at shutdown
      collector     ends images; `expiry` knows which are in use, and when votes suffice
      repositories  which manifests a repository has
      reports       reads the catalog from gossip, and publishes this node's part; `platforms` adds to that

    directory     the records on this node's disk:
      blobs         their objects, and the space that these take; `upload` writes one, and `reader` serves it
      files         the formats, and the threads that make all file calls

    lifetimes     which images stay (pure)
    placement     which nodes hold an image, and when a push is confirmed (pure)
    catalog       the records that nodes gossip, and which one wins for a name (pure)
    manifests, variants    what a pushed manifest lists, and for which platforms (pure)

    archives, loading, saving, client    what `skvaller load`, `save` and `remove` use; an agent loads none

**The life of a push.**

1. The client uploads the blobs that no node has. They are verified and kept in this node's `directory` for an hour.
2. The client sends the manifest. This node fetches the other blobs from their holders, and gossips an *offer*.
3. Every node computes the same `placement`. The two that it names copy the blobs and gossip that they are *ready*, or
   that they *decline*, and then the next in rank takes over. A push that fails up to here has changed no tag.
4. This node writes a *record* with a higher version than any that it knows for the name. The ready nodes write the
   same record. When one of them has done so, the client gets its answer.
5. From then on every node repeats `placement` when a name's reports or the members change. That repairs lost copies,
   drops replaced images and spare copies, and takes over from a node that is drained or shuts down.

A removal takes the same steps with a record that has no digest. Nodes never call each other except to fetch blobs: they
only gossip reports about themselves, so a lost message or a restart needs no special case.

**The rules.**

- Every node remembers the newest record of each name, also when no copy is left (`catalog`).
- An object stays while a tag, a digest that the user named, or a container leads to it. A referrer stays exactly as
  long as its subject (`lifetimes`).
- Only a newer record ends an image. Without a removal, two nodes have to agree on that (`collector`).
- A node reports only copies that it has on a disk of its own and has not found damaged (`directory`).
- A node that cannot take a copy says why and keeps trying. It deletes a copy only when others have it (`placement`).

The copies are not in containerd's content store. A client names a layer's digest only after it has sent the layer, so
the layer has to be a file of ours first, and writing it to containerd as well would take several times as long. A
directory also works without containerd, and keeps pushed blobs apart from those of protected registries.
"""
