"""Writing objects into a real containerd beside its own pulls."""

import asyncio
import os
import time
from contextlib import aclosing
from typing import TYPE_CHECKING

import pytest

from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest
from mirror.stores.containerd.client import NewContent, connect

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from mirror.stores.containerd.client import Containerd
    from tests.lab import Lab

pytestmark = pytest.mark.both_containerds

WITHIN_S = 20.0
DATA = os.urandom(9_000_000)
DIGEST = Digest.of(DATA)
NEW = NewContent(f"layer-{DIGEST}", DIGEST, len(DATA), {"a": "b"})
WHERE = ("k8s.io", "test")


def giving(data: bytes, asked: list[int], stop: int | None = None) -> Callable[[int], AsyncGenerator[bytes]]:
    """Yields the bytes in two parts, fails at `stop`, and records the offset at which it started."""

    async def read(start: int) -> AsyncGenerator[bytes]:
        asked.append(start)
        half = (start + len(data)) // 2
        yield data[start:half] if stop is None else data[start:stop]
        if stop is not None:
            raise UnavailableError("it broke off")
        yield data[half:]

    return read


async def write(containerd: Containerd, data: bytes, asked: list[int], stop: int | None = None) -> None:
    """Write as soon as containerd has closed the file that was written before."""
    before = len(asked)
    async with asyncio.timeout(WITHIN_S):
        while len(asked) == before:
            await containerd.write(*WHERE, NEW, giving(data, asked, stop))


async def test_an_interrupted_write_resumes_unless_its_bytes_may_be_wrong(lab: Lab) -> None:
    (node,) = await lab.add_nodes(1)
    async with connect(node.socket) as containerd:
        await containerd.create_passing_lease(*WHERE, {}, time.time() + 600)
        asked: list[int] = []
        for stop in (1_000_000, 8_500_000):  # the first is not kept
            with pytest.raises(UnavailableError, match="it broke off"):
                await write(containerd, DATA, asked, stop)
        await write(containerd, DATA, asked)
        await containerd.write(*WHERE, NEW, giving(DATA, asked))
        assert asked == [0, 0, 8_500_000], "then it is there"
        assert await containerd.content_labels("k8s.io", DIGEST) == {"a": "b"}
        await containerd.delete_lease(*WHERE, collect=True)
    assert DIGEST not in node.content()


async def test_wrong_bytes_do_not_stay(lab: Lab) -> None:
    (node,) = await lab.add_nodes(1)
    async with connect(node.socket) as containerd:
        await containerd.create_passing_lease(*WHERE, {}, time.time() + 600)
        asked: list[int] = []
        with pytest.raises(UnavailableError, match="other bytes"):
            await write(containerd, bytes(len(DATA)), asked)
        await write(containerd, DATA, asked)
    assert asked == [0, 0]
    assert DIGEST in node.content()


async def test_an_object_that_another_client_is_writing_is_skipped(lab: Lab) -> None:
    (node,) = await lab.add_nodes(1)
    asked: list[int] = []

    async def meanwhile(start: int) -> AsyncGenerator[bytes]:
        yield DATA[start:1000]
        await containerd.write(*WHERE, NEW, giving(DATA, asked))
        assert asked == []
        async with aclosing(giving(DATA, asked)(1000)) as rest:
            async for chunk in rest:
                yield chunk

    async with connect(node.socket) as containerd:
        await containerd.create_passing_lease(*WHERE, {}, time.time() + 600)
        await containerd.write(*WHERE, NEW, meanwhile)
    assert asked == [1000]
    assert DIGEST in node.content()
