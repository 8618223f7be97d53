"""Fills the views of the local API, and runs the commands that print them."""

import asyncio
import time

import pytest

from gossip import Node
from mirror.cli import main
from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster.keys import TagFact, TagKey, content_key, tag_group
from tests.support.peer_object import DATA

NGINX = "docker.io/library/nginx"


def hold(node: Node, tag: str, data: bytes = DATA, repository: str = NGINX) -> None:
    """Advertise that the node has an object under this tag."""
    digest = Digest.of(data)
    node.add(content_key(digest))
    group = tag_group(Repository.parse(*repository.split("/", 1)), Tag.parse(tag))
    node.add(TagKey(TagFact.STORED, int(time.time()), digest, group).key)


async def run(*arguments: str, capsys: pytest.CaptureFixture[str]) -> tuple[int, str, str]:
    """Run a command; its exit code and what it printed."""
    with pytest.raises(SystemExit) as exit_:
        await asyncio.to_thread(main, arguments)
    printed = capsys.readouterr()
    assert isinstance(exit_.value.code, int)
    return exit_.value.code, printed.out, printed.err
