"""Tag notes under odd input and bad timing. `tests/simulation/test_tags.py` has the ordinary histories."""

import asyncio
import errno
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import TagFact, TagKey, fact_key
from mirror.p2p.cluster.tag_notes import STEP_ITEMS
from mirror.p2p.cluster.tag_precedence import Fact, Origin
from mirror.stores import TagSet
from tests.support.noting_agent import APP, GROUP, NOW, V1, Agent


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
