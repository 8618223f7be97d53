"""Serves the images in this node's containerd to the cluster. The store keeps no content of its own.

It has two independent halves:

- `content` watches containerd's content directory with inotify. containerd renames a file into place only when it is
  complete and verified, so a layer can be served seconds before its image is unpacked. The watch also shows garbage
  collection, for which no containerd sends an event. Bytes are read from the files, never through containerd.
- `names` follows the image records over gRPC (`client`), and maps tags to manifests.

So content of all namespaces is served by digest, also while containerd is down. Tags come from the configured
namespaces, and the last known ones stay while containerd is down.

The store changes two things in containerd. `labels` records what is known about tags on their manifests. If pins are
on, `pins` and `pin_lease` keep layers that containerd would discard; otherwise `unpinned` runs. `mirror.prefetch` also
uses `client`, to write layers into containerd.

The message classes in `api` are generated from the files in `protos`, which declare only the fields in use. They work
with containerd 1.6 to 2.x.
"""

from mirror.stores.containerd.store import ContainerdSettings, ContainerdStore

__all__ = ["ContainerdSettings", "ContainerdStore"]
