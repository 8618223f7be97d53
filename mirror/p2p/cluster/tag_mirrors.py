"""Names the mirrors that a node lists, because a mirror's answer for a tag counts only for such nodes.

A mirror may have another image for a tag than the registry. Its answers therefore carry its *ID*, a hash of its URL,
and each node advertises a key for each mirror that it lists.

Nodes often list a mirror that runs on each of them, on loopback or at their own address. Those count as one mirror. A
mirror on another member gets that ID too, because the member itself may list it.
"""

import asyncio
import socket
from hashlib import blake2b
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.core.ticks import to_tick
from mirror.p2p.cluster.keys import MIRROR_ID_CHARACTERS, mirror_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import NoReturn

    from gossip import Member, Node

INTERVAL_S: Final = 2.0
"""How often a node compares its keys with the mirrors that it lists."""
_LOOPBACK: Final = frozenset({"localhost", "127.0.0.1", "::1"})


def mirror_id(url: str, me: Member) -> str:
    """Return the ID under which this node publishes the answers of the mirror at `url`."""
    return _id(url, is_on_node=_host(url) in {*_LOOPBACK, *_hosts_of(me), socket.gethostname().lower()})


def listed_ids(node: Node, urls: Iterable[str]) -> set[str]:
    """Return the IDs of all answers that count for a node which lists these mirrors."""
    ids = set()
    for url in urls:
        ids |= {mirror_id(url, node.me), _id(url, is_on_node=False)}
        host = _host(url)
        if any(host in _hosts_of(each) for each in node.members()):
            ids.add(_id(url, is_on_node=True))
    return ids


async def advertise_mirrors(node: Node, urls: Callable[[], frozenset[str]]) -> NoReturn:
    """Keep this node's keys up to date, until cancelled. An ID stays while its URL does, even if its member is gone."""
    listed = frozenset[str]()
    ids = set[str]()
    try:
        while True:
            current = listed_ids(node, urls())
            if listed != urls():
                listed = urls()
                for each in sorted(ids - current):
                    node.remove(mirror_key(each))
                ids &= current
            for each in sorted(current - ids):
                node.add(mirror_key(each))
            ids |= current
            await asyncio.sleep(to_tick(INTERVAL_S))
    except Exception:  # the next start knows none of these keys
        for each in sorted(ids):
            node.remove(mirror_key(each))
        raise


def _hosts_of(member: Member) -> tuple[str, str]:
    return member.address, member.name.lower()


def _host(url: str) -> str:
    return urlsplit(url).hostname or ""


def _id(url: str, *, is_on_node: bool) -> str:
    parts = urlsplit(url)
    host = "localhost" if is_on_node else parts.hostname
    port = parts.port or {"https": 443}.get(parts.scheme, 80)
    name = f"{host}:{port}{parts.path.rstrip('/').removesuffix('/v2')}"
    return blake2b(name.encode(), digest_size=MIRROR_ID_CHARACTERS // 2, usedforsecurity=False).hexdigest()
