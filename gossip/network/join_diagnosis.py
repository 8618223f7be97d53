"""Finds out why a node cannot join through its seeds.

A node has two ports. It accepts `Join` and other requests on its *router port*, and subscribers on its *publish port*.
A seed's address must name the router port.

A seed never says why it refuses a node, so the cause is inferred from how far a new connection gets:

| handshake with the seed's port | further test                                  | cause           |
|--------------------------------|-----------------------------------------------|-----------------|
| does not finish                |                                               | `NO_ANSWER`     |
| succeeds                       | a `Join` gets a response                      | none            |
| succeeds                       | a `Join` gets no response                     | `OTHER_CLUSTER` |
| is refused                     | the handshake of a subscriber succeeds        | `WRONG_PORT`    |
| is refused                     | the port does not send ZeroMQ's greeting      | `WRONG_PORT`    |
| is refused                     | the port sends the greeting                   | `OTHER_SECRET`  |

There are three special cases:

- A name that does not resolve gives `UNKNOWN_HOST`.
- A working seed on another machine gives `LOOPBACK` if this node advertises a loopback address.
- A list of seeds often includes this node. Its own address is not tested. Another address of this machine with this
  node's router port is most likely this node too, so it does not give `NO_ANSWER`.

The subscriber test and the greeting test run only after a refusal, because a working seed would count them as refused
connections.
"""

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from gossip.config import parse_seed
from gossip.errors import JoinCause, SeedProblem
from gossip.network.transport import Address, Knock

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gossip.config import Config
    from gossip.network.resolver import Resolver
    from gossip.network.transport import Transport

ADDRESSES_MAX: Final = 16
"""The most seed addresses that one diagnosis tests."""
_ZMTP_SIGNATURE: Final = b"\xff"
"""The first byte that a ZeroMQ socket sends on every connection (ZeroMQ RFC 37)."""


class JoinDiagnosis:
    """Tests seeds for one node. `join` is the node's encoded `Join` message."""

    def __init__(self, config: Config, transport: Transport, resolver: Resolver, join: list[bytes]) -> None:
        self._config = config
        self._transport = transport
        self._resolver = resolver
        self._join = join
        # The public keys with which a seed may listen, one for each secret. Without a secret, the key is empty.
        self._server_keys = [keys.public for keys in config.curve_keys()] or [b""]

    async def run(self, seeds: Sequence[str], timeout_s: float) -> list[SeedProblem]:
        """Test up to `ADDRESSES_MAX` seed addresses within `timeout_s`, and return their problems."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        addresses, problems = await self._resolve(seeds, loop.time() + timeout_s / 3)
        step_s = (deadline - loop.time()) / 2
        found = await asyncio.gather(*(self._test(*address, step_s) for address in addresses[:ADDRESSES_MAX]))
        return [*problems, *filter(None, found)]

    async def _resolve(self, seeds: Sequence[str], deadline: float) -> tuple[list[tuple[str, int]], list[SeedProblem]]:
        addresses: dict[tuple[str, int], None] = {}
        problems = []
        for host, port in dict.fromkeys(map(parse_seed, seeds)):
            try:
                async with asyncio.timeout_at(deadline):
                    addresses.update(((address, port), None) for address in await self._resolver.look_up(host))
            except OSError as error:  # includes the timeout
                reason = error.strerror or str(error) or "the name server did not answer in time"
                problems.append(SeedProblem(host, port, JoinCause.UNKNOWN_HOST, f"cannot be resolved: {reason}"))
        return [address for address in addresses if not self._is_this_node(*address)], problems

    def _is_this_node(self, host: str, port: int) -> bool:
        config = self._config
        if port != config.router_port:
            return False
        listens_everywhere = ip_address(config.bind_address).is_unspecified
        return host in (config.bind_address, config.advertise_address) or (listens_everywhere and _is_local(host))

    async def _test(self, host: str, port: int, step_s: float) -> SeedProblem | None:
        """Test one address, in at most two steps of `step_s`."""
        # The seed may listen with any of the secrets.
        addresses = [Address(host, port, key) for key in self._server_keys]
        results = await asyncio.gather(
            *(self._transport.knock(a, publishes=False, timeout_s=step_s) for a in addresses)
        )
        if Knock.LET_IN in results:
            if await self._transport.responds(addresses[results.index(Knock.LET_IN)], self._join, step_s):
                return loopback_problem(self._config.advertise_address, host, port)
            detail = (
                f"has the same secret, but ignores this node. Its setting `cluster` is probably not "
                f"{self._config.cluster!r}, or it has this node's name"
            )
            return SeedProblem(host, port, JoinCause.OTHER_CLUSTER, detail)
        if Knock.REFUSED in results:
            return await self._explain_refusal(addresses, step_s)
        if port == self._config.router_port and _is_local(host):
            return None  # another name for this machine, such as localhost, in a list that all nodes share
        return SeedProblem(
            host, port, JoinCause.NO_ANSWER, "does not answer: no node runs there, or the port is closed"
        )

    async def _explain_refusal(self, addresses: Sequence[Address], step_s: float) -> SeedProblem:
        host = addresses[0].host
        port = addresses[0].port
        is_zeromq, subscriptions = await asyncio.gather(
            _sends_zeromq_greeting(host, port, step_s),
            asyncio.gather(*(self._transport.knock(each, publishes=True, timeout_s=step_s) for each in addresses)),
        )
        advice = f"use the seed's router port (this node's is {self._config.router_port})"
        if Knock.LET_IN in subscriptions:
            return SeedProblem(host, port, JoinCause.WRONG_PORT, f"is a publish port: {advice}")
        if not is_zeromq:
            return SeedProblem(host, port, JoinCause.WRONG_PORT, f"is not a gossip port: {advice}")
        detail = "has another secret, or none" if self._config.secret else "requires a secret, and this node has none"
        return SeedProblem(host, port, JoinCause.OTHER_SECRET, detail)


def loopback_problem(own_address: str, host: str, port: int) -> SeedProblem | None:
    """Return a problem if this node advertises a loopback address to a node on another machine."""
    if not is_loopback(own_address) or is_loopback(host) or _is_local(host):
        return None
    detail = (
        f"is on another machine and cannot connect to this node, which advertises the loopback address {own_address}"
    )
    return SeedProblem(host, port, JoinCause.LOOPBACK, detail)


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address or `localhost`. Other names are not resolved."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _is_local(host: str) -> bool:
    """Return whether an IP address belongs to this machine, by trying to bind a socket to it."""
    try:
        family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as trial:
            trial.bind((host, 0))
    except OSError, ValueError:
        return False
    return True


async def _sends_zeromq_greeting(host: str, port: int, timeout_s: float) -> bool:
    with suppress(OSError):  # includes the timeout
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                return await reader.read(1) == _ZMTP_SIGNATURE
            finally:
                writer.close()
    return False
