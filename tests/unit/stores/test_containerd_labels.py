"""Notes as labels, at a moment that a real containerd offers only on a slow disk."""

from mirror.core.oci import Digest
from mirror.stores.containerd.api.content_pb2 import Info
from mirror.stores.containerd.labels import NOTE_LABEL, write_notes


class Committing:
    """A containerd in the transaction that commits an object: reads do not see the object, and writes wait for it."""

    def __init__(self) -> None:
        self.info = None

    async def content_info(self, _namespace, _digest):
        return self.info

    async def set_content_labels(self, _namespace, digest, labels):
        self.info = Info(digest=str(digest), labels={name: value for name, value in labels.items() if value})
        return self.info


async def test_a_manifest_gets_its_notes_although_containerd_is_still_committing_it() -> None:
    containerd = Committing()
    assert await write_notes(containerd, ["k8s.io"], Digest.of(b"manifest"), ["one"])
    assert containerd.info.labels == {f"{NOTE_LABEL}0": "one"}
