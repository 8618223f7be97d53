"""Images that are pushed to the cluster itself: `skvaller.internal`, a registry that only the agents answer for.

An agent accepts pushes only with `push = true`. Read `service.py` first.

    service       puts the parts together for `mirror.app`
    api, drain    the push half of the OCI distribution API, and the endpoint that empties this node
    token, token_guard    the push token, and the middleware that keeps it from reaching registries
    names         the logic of pushing and removing a name
    source        pulls of pushed images: by tag, from this node's directory, and from the holders
    registries_file    lists the registries that have pushed images, for `skvaller configure`

    replica       builds and runs this node's part in replication, with the durations in `timing`:
      commits       confirms pushes and removals
      replicator    decides which copies to make or drop; `copier` makes them, and `fetcher` downloads their objects
      lasting       keeps extra copies as a cache, if an autoscaler leaves this node alone; `space_claims` ranks them
      balancer      moves images to emptier nodes
      handover      passes all copies to other nodes, in a drain or at shutdown
      collector     removes images; `expiry` tracks which are in use, and when enough nodes have voted
      repositories  which manifests a repository has
      reports       reads the catalog from gossip, and publishes this node's reports
      platforms     publishes the platforms of this node's images

    directory     the records on this node's disk:
      blobs         their objects, and the space that these take; `upload` writes one, and `reader` serves it
      files         the file formats, and the threads that make all file calls

    lifetimes     which images stay (no I/O)
    placement     which nodes hold an image, and when a push is confirmed (no I/O)
    catalog       the records that nodes gossip, and which one wins for a name (no I/O)
    manifests, variants    what a pushed manifest lists, and for which platforms (no I/O)

    archives, loading, saving, client    the client side, for `skvaller load`, `save` and `remove`

**Terms.**

- A *name* is a repository with a tag or a digest. A *record* maps a name to an image's digest, and has a version. A
  record without a digest is a *tombstone*: it says that the name was removed or has expired.
- A name's *winner* is its newest record. A *mark* is a further fact about an image that every node remembers.
- An *offer* is a record without a version. It announces a push or a removal that is not committed yet.
- A *report* is a gossiped statement, such as "this node holds this record". The *catalog* is all members' reports.
- A *copy* is a record together with all its objects, on one node's disk. A node *keeps copies* if it is willing to
  store them: its settings allow that, and it is neither drained nor shutting down.
- A *referrer* is a signature, an SBOM or the like. Its *subject* is the manifest that it refers to.

**The life of a push.**

1. The client uploads the blobs that no node has. They are verified and kept in this node's `directory` for an hour.
2. The client sends the manifest. This node fetches the other blobs from their holders, and gossips an offer.
3. Every node computes the same `placement`, which chooses up to three nodes. Those copy the blobs and gossip that
   they are *ready*. A node that cannot make a copy *declines*, and the next in rank takes over. A push that fails up to
   here has changed no tag.
4. This node writes a record with a higher version than any that it knows for the name. The ready nodes write the same
   record. When two nodes have it, the client gets its response. If only one node keeps copies, one is enough.
5. From then on every node repeats `placement` when a name's reports or the members change. That repairs lost copies,
   drops replaced images and spare copies, and replaces the copies of a node that is drained or shuts down.

A removal takes the same steps with a tombstone. Nodes call each other only to fetch an object or to have it kept.
Otherwise they gossip reports about themselves, so a lost message or a restart needs no special case.

**The rules.**

- Every node remembers the newest record of each name, also when no copy is left (`catalog`).
- An object stays while a tag, a digest that the user named, or a container refers to it, directly or through a
  manifest. A referrer stays as long as its subject. It outlives the subject only if the user gave it a tag or a
  container uses it (`lifetimes`).
- An image is removed only by writing a newer record for its name. A user's push or removal writes one directly. To
  remove an image on their own, as when it expires, two nodes have to vote for that. A node that is alone can decide by
  itself (`collector`, `expiry`).
- A node reports only copies that it has on a disk of its own and has not found damaged (`directory`).
- A node that cannot make a copy reports the reason and keeps trying. It deletes its copy of a current image only when
  other nodes have the image (`placement`).

The copies are not in containerd's content store. A client names a layer's digest only after it has sent the layer, so
the layer has to be a file of ours first, and writing it to containerd as well would take several times as long. A
directory also works without containerd, and keeps pushed blobs apart from those of private images.
"""
