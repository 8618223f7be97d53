"""One node's tag notes, with a store in a directory and an index in memory."""

import json
from pathlib import Path

from gossip.state.index import Index
from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster.advertisement_limit import AdvertisedKeys
from mirror.p2p.cluster.keys import content_key, group_of, tag_group
from mirror.p2p.cluster.tag_notes import TagNotes
from mirror.p2p.cluster.tags import ClusterTags
from mirror.stores import ContentAdded, ContentRemoved
from mirror.stores.notes import Arrival
from tests.support.shared_index import Member

NOW = 1_800_000_000
APP, V1 = Repository("registry.test", "app"), Tag("v1")
GROUP = tag_group(APP, V1)


class Agent:
    """The notes of an amd64 node, and its store. `other` is another member of its cluster."""

    def __init__(self, directory: Path) -> None:
        index = Index(group_of)
        self.directory, self.stored, self.advertised = directory, {}, AdvertisedKeys()
        self.member, self.other = Member(index), Member(index)
        self.pulled = False
        self.tags = ClusterTags(self.member, "linux/amd64")
        self.notes = TagNotes(self.member, self.tags, self, self.advertised, publish=self.publish, clock=lambda: NOW)

    def add(self, document) -> Digest:
        digest = Digest.of(data := json.dumps(document).encode())
        self.blob_file(digest).write_bytes(data)
        self.advertised.add(content_key(digest))
        self.notes.heard(ContentAdded(digest))
        return digest

    def add_image(self, architecture: str = "amd64") -> Digest:
        return self.add({"config": {"digest": str(self.add({"architecture": architecture}))}})

    def remove(self, digest: Digest) -> None:
        self.stored.pop(digest, None)
        self.advertised.remove(content_key(digest))
        self.notes.heard(ContentRemoved(digest))

    async def settle(self) -> None:
        for _ in range(2):  # the second pass reads the keys that the first one published
            await self.notes.settle()
            await self.notes.save()

    async def publish(self) -> None:
        for change, keys in zip((self.member.remove, self.member.add), self.advertised.changes(), strict=True):
            for key in keys:
                change(key)

    async def read_notes(self):
        return dict(self.stored)

    async def write_notes(self, notes):
        self.stored |= notes
        return notes

    async def arrivals(self, tags):
        return [Arrival(each.at * 1000, pulled=self.pulled) for each in tags]

    def blob_file(self, digest: Digest) -> Path:
        return self.directory / digest.hex
