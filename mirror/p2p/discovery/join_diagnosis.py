"""Why an agent is alone that has seeds: found out within some seconds, logged, and repeated for as long as it is so."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from gossip import Knock
from mirror.core.ticks import to_tick

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from gossip import ClusterSecret, Node

LOOK_S: Final = 2.0
ALONE_S: Final = 3.0
"""An agent that can join has done so by then, and the reason is logged within `ALONE_S` + `TRY_S`."""
TRY_S: Final = 2.0
AGAIN_S: Final = 20.0
"""How often the seeds of an agent that is alone are tried."""
REPEAT_S: Final = 300.0
"""How often the same reason is logged."""
PLACES_MAX: Final = 16

log = logging.getLogger("mirror.joining")


class Joining:
    """Watches whether `node` meets others. `seeds` tells them as they are now, as `host:port`."""

    def __init__(self, node: Node, seeds: Callable[[], Sequence[str]], secret: ClusterSecret | None) -> None:
        self._node = node
        self._seeds = seeds
        self._keys = [keys.public for keys in secret.curve_keys()] if secret else [b""]
        self.reason = ""
        """Why this agent is alone; "" when it is not, or has nobody to join."""

    async def watch(self) -> None:
        """Find out and log it, until cancelled."""
        alone_since, told_at, told = time.monotonic(), 0.0, ""
        while True:
            await asyncio.sleep(to_tick(LOOK_S))
            if members := self._node.members():
                if told:
                    log.info("this agent has joined: it knows %d others", len(members))
                alone_since, told, self.reason = time.monotonic(), "", ""
                continue
            if time.monotonic() - alone_since < ALONE_S:
                continue
            self.reason = await self._find_reason()
            if self.reason and (self.reason != told or time.monotonic() - told_at > REPEAT_S):
                log.warning("this agent is alone: %s", self.reason)
                told, told_at = self.reason, time.monotonic()
            alone_since = time.monotonic() + AGAIN_S - ALONE_S

    async def _find_reason(self) -> str:
        me = self._node.me
        places = await seed_places(self._seeds(), (me.address, me.router_port))
        others = [place for place in places if place[1] != me.router_port or not _is_here(place[0])]
        found = await asyncio.gather(*(self._try(*place) for place in others))
        return "" if self._node.members() else "; ".join(found)

    async def _try(self, host: str, port: int) -> str:
        """What is wrong with one seed."""
        place = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        knocks = (self._node.knock(host, port, publishes=False, server_key=key, timeout_s=TRY_S) for key in self._keys)
        found = await asyncio.gather(*knocks)
        if Knock.LET_IN in found:
            return (
                f"{place} has the same secret, but does not answer. Its setting `cluster` is probably not "
                f"{self._node.config.cluster!r}; its log names this agent then"
            )
        if Knock.REFUSED in found:
            return f"{place} has another secret: compare the secret_file of both (sha256sum)"
        return f"{place} does not answer: no agent runs there, or the port is closed"


async def seed_places(seeds: Sequence[str], me: tuple[str, int]) -> list[tuple[str, int]]:
    """Where those seeds lead that are a host and a port, `me` excluded; names that lead nowhere stay."""
    places: dict[tuple[str, int], None] = {}
    for seed in seeds:
        host, _, port = str(seed).rpartition(":")
        if "/" in seed or not host or not port.isdecimal():
            continue  # a page, or a Lease
        try:
            async with asyncio.timeout(TRY_S):
                found = await asyncio.get_running_loop().getaddrinfo(
                    host.strip("[]"), int(port), type=socket.SOCK_STREAM
                )
        except OSError:  # includes the time-out
            places[host, int(port)] = None
        else:
            places.update(((str(each[4][0]), int(port)), None) for each in found)
    places.pop(me, None)
    return list(places)[:PLACES_MAX]


def _is_here(host: str) -> bool:
    """Whether an address is this machine's own: only then can a socket be bound to it."""
    try:
        kind = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(kind, socket.SOCK_DGRAM) as trial:
            trial.bind((host, 0))
    except (OSError, ValueError):
        return False
    return True
