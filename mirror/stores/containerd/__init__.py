"""Serves the images in this node's containerd to the cluster. The store keeps no content of its own.

It has two independent halves:

- `content` watches containerd's content directory with inotify, and reads objects directly from their files. containerd
  renames a file into place as soon as it is complete and verified, so a layer can be served seconds before its image is
  unpacked. The watch also shows what garbage collection deletes, for which containerd sends no event.
- `names` follows containerd's image records over gRPC (`client`), and maps tags to manifests.

As a result, the content of all containerd namespaces is served by digest, and still is after containerd has gone down.
Tags come only from the configured namespaces. While containerd is down, the store uses the last tags that it saw.

The store changes two things in containerd:

- `labels` saves what the agent knows about an image's tags, as labels on the image's manifest.
- `pins` and `pin_lease` *pin* layers: they add them to a containerd lease, so that containerd does not discard them
  after unpacking. It also keeps spare copies. `pin_ranks` and `pin_order` decide which pins stay, and
  `damaged_pins` finds those that fail a pull.

`mirror.prefetch` also uses `client`, to write layers into containerd.

The message classes in `api` are generated from the files in `protos`, which declare only the fields in use. They work
with containerd 1.6 to 2.x.
"""

from mirror.stores.containerd.store import ContainerdSettings, ContainerdStore

__all__ = ["ContainerdSettings", "ContainerdStore"]
