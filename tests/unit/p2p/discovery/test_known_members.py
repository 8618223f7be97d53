"""An agent stores some members in a file, and also works without the file."""

from typing import TYPE_CHECKING

import pytest

from gossip import Member
from gossip.state.epoch import Epoch
from mirror.p2p.discovery.known_members import ASKED_MAX, KEPT_MAX, KnownMembers

if TYPE_CHECKING:
    from pathlib import Path


def members(*numbers: int) -> list[Member]:
    return [Member(f"n{number}", Epoch(1, 1), f"10.0.0.{number}", 29992, 29993) for number in numbers]


async def test_a_sample_of_members_is_stored_and_replaced_when_most_of_it_is_gone(tmp_path: Path) -> None:
    file = tmp_path / "epoch.met"
    met = KnownMembers(file)
    assert met.seeds() == []
    await met.note(members(*range(1, 101)))
    first = file.read_text()
    assert len(first.splitlines()) == KEPT_MAX
    assert len(met.seeds()) == ASKED_MAX
    assert set(KnownMembers(file).seeds()) <= set(first.splitlines())
    await met.note(members(*range(1, 111)))
    assert file.read_text() == first
    await met.note([])
    assert file.read_text() == first, "a lone agent is not to forget them"
    await met.note(members(200))
    assert file.read_text() == "10.0.0.200:29993\n"


async def test_an_agent_that_first_knew_only_its_seed_also_stores_the_third_node(tmp_path: Path) -> None:
    met = KnownMembers(tmp_path / "epoch.met")
    await met.note(members(1))
    await met.note(members(1, 2))
    assert sorted(KnownMembers(tmp_path / "epoch.met").seeds()) == ["10.0.0.1:29993", "10.0.0.2:29993"]


@pytest.mark.parametrize("text", [b"\xff\xfe", b"nonsense\n", b"10.0.0.1:0\n10.0.0.1:99999\n10.0.0.1\n:1\n", b""])
def test_invalid_lines_in_the_file_are_ignored(text: bytes, tmp_path: Path) -> None:
    (tmp_path / "met").write_bytes(text)
    assert KnownMembers(tmp_path / "met").seeds() == []


async def test_nothing_is_stored_without_a_writable_file(tmp_path: Path) -> None:
    for file in (None, tmp_path / "missing" / "met"):
        met = KnownMembers(file)
        await met.note(members(1))
        assert KnownMembers(file).seeds() == []
        await met.watch(lambda: members(2))  # ends at once
