"""Tag notes under odd input and bad timing. `tests/simulation/test_tags.py` has the ordinary histories."""

from __future__ import annotations

import asyncio
import errno
import json
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from gossip.state.index import Index
from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster.advertisement_limit import AdvertisedKeys
from mirror.p2p.cluster.keys import TagFact, TagKey, content_key, fact_key, group_of, tag_group
from mirror.p2p.cluster.tag_notes import STEP_ITEMS, TagNotes
from mirror.p2p.cluster.tag_precedence import Fact, Origin
from mirror.p2p.cluster.tags import ClusterTags
from mirror.stores import ContentAdded, ContentRemoved, TagSet
from mirror.stores.notes import Arrival
from tests.simulation.test_tags import Member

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


@pytest.fixture
def agent(tmp_path: Path) -> Agent:
    return Agent(tmp_path)


@pytest.mark.parametrize("name", [b"registry.test/\xff:v1", b"registry.test/app:v1\nanother line"])
async def test_a_name_from_a_member_that_a_note_cannot_hold_is_ignored(agent: Agent, name: bytes) -> None:
    agent.other.add(TagKey(TagFact.STORED, NOW, agent.add_image(), name).key)
    await agent.settle()
    assert agent.stored == {}


async def test_a_copy_that_is_removed_and_fetched_again_gets_its_tag_again(agent: Agent) -> None:
    image = agent.add_image()
    agent.other.add(answer := fact_key(GROUP, Fact(Origin.REGISTRY, NOW * 1000, image)))
    await agent.settle()
    agent.remove(image)
    await agent.settle()
    assert not agent.member.holds(answer)
    agent.add_image()
    await agent.settle()
    assert agent.member.holds(answer)
    assert agent.stored == {image: (answer.decode(),)}


async def test_an_image_that_arrives_while_no_file_can_be_opened_gets_its_platform_afterwards(agent: Agent) -> None:
    agent.notes.heard(TagSet(APP, V1, image := agent.add_image("arm64"), NOW))
    with patch.object(Path, "open", side_effect=OSError(errno.EMFILE, os.strerror(errno.EMFILE))):
        await agent.settle()
    await agent.settle()
    known = agent.tags.known(APP, V1, NOW)
    assert (known.last, known.shown) == (None, image)


async def test_loading_and_publishing_many_notes_does_not_block_the_event_loop(agent: Agent) -> None:
    for number in range(3 * STEP_ITEMS):
        image = agent.add({"number": number})
        agent.stored[image] = [fact_key(b"%s.%d" % (GROUP, number), Fact(Origin.REGISTRY, NOW, image)).decode()]
    settling, handled = asyncio.create_task(agent.notes.settle()), 0
    while not settling.done():
        await asyncio.sleep(0)
        before, handled = handled, len(agent.notes._images) + len(agent.notes._keys)
        assert handled - before <= STEP_ITEMS
    await settling
    assert handled == 2 * len(agent.stored)


@pytest.mark.parametrize("seen_before", [True, False])
async def test_notes_survive_while_containerd_moves_its_content(agent: Agent, *, seen_before: bool) -> None:
    agent.notes.heard(TagSet(APP, V1, image := agent.add_image(), NOW))
    answer = fact_key(GROUP, Fact(Origin.REGISTRY, NOW * 1000, image))
    agent.stored[image] = labels = (answer.decode(),)
    if seen_before:
        await agent.settle()
    agent.remove(image)
    agent.stored[image] = labels  # they are in containerd's database, which still has the image
    await agent.settle()
    agent.add_image()
    await agent.settle()
    assert agent.member.holds(answer)
    assert agent.stored == {image: labels}


@pytest.mark.parametrize("turns", range(6))
async def test_a_pulled_image_is_no_import_when_its_name_is_seen_before_its_manifest(agent: Agent, turns: int) -> None:
    """containerd's events and the listing of its content directory are separate streams."""
    agent.pulled = True
    agent.notes.heard(TagSet(APP, V1, image := Digest.of(b"{}"), NOW))
    for number in range(2 * STEP_ITEMS):  # these are reviewed first
        agent.notes._changed_tags[b"%s.%d" % (GROUP, number)] = None
    settling = asyncio.create_task(agent.notes.settle())
    for _ in range(turns):
        await asyncio.sleep(0)
    agent.add({})
    await settling
    await agent.settle()
    assert agent.stored == {image: (fact_key(GROUP, Fact(Origin.PULL, NOW * 1000, image)).decode(),)}


async def test_a_pulled_image_is_no_import_when_its_manifest_is_removed_and_fetched_again(agent: Agent) -> None:
    agent.pulled = True
    agent.notes.heard(TagSet(APP, V1, image := agent.add_image(), NOW))
    await agent.settle()
    agent.remove(image)
    await agent.settle()
    agent.add_image()
    await agent.settle()
    assert agent.stored == {image: (fact_key(GROUP, Fact(Origin.PULL, NOW * 1000, image)).decode(),)}
