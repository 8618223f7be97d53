"""Implements `address = "auto"`: detects the address at which other machines reach this one.

The detected address is the source address of the route to the seeds, or else of the default route. With IPv6, a stable
address is preferred, because temporary addresses (RFC 8981) expire within days. Detection only consults the routing
table and sends nothing to the seeds, but it does resolve their host names.
"""

import asyncio
import errno
import logging
import socket
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.config.settings.settings import AUTO
from mirror.core.options import LEASE_SEED, PAGE_SEEDS
from mirror.core.threads import in_thread_or_here
from mirror.core.ticks import to_tick

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from mirror.config.settings.settings import Settings

ANYWHERE: Final = ("192.0.2.1", "2001:db8::1")
"""The destinations for looking up the default route.

They are documentation addresses (RFC 5737, RFC 3849), so normally no other route matches them.
"""
SEEDS_MAX: Final = 4
"""The maximum number of seeds whose routes are looked up."""
CHECK_S: Final = 10.0
"""How often `watch_address` checks whether the address has changed."""
NOT_FOUND: Final = "this machine has no route to a seed and no default route: set its address, as in --address 10.0.0.7"
_IPV6_ADDR_PREFERENCES: Final = 72
_IPV6_PREFER_SRC_PUBLIC: Final = 2
"""The socket option, and its value, that prefer a stable IPv6 source address (linux/in6.h, RFC 5014)."""

log = logging.getLogger("mirror.address")


async def with_own_address(settings: Settings) -> Settings:
    """The settings with the detected address in place of `auto`. Raises `OSError` if there is none."""
    if settings.address != AUTO:
        return settings
    address = await in_thread_or_here(detect, settings.seeds)
    if not address:
        raise OSError(errno.EADDRNOTAVAIL, NOT_FOUND)
    log.info("this node's address is %s", address)
    advertised = address if settings.advertise_address == AUTO else settings.advertise_address
    return replace(settings, address=address, advertise_address=advertised)


async def watch_address(settings: Settings, changed: Callable[[], None]) -> None:
    """Call `changed` when the machine's address is no longer the one that was detected for `settings`."""
    while True:
        await asyncio.sleep(to_tick(CHECK_S))
        if new := await in_thread_or_here(successor, settings.address, settings.seeds):
            log.warning("this node's address changed from %s to %s: exiting for a restart", settings.address, new)
            changed()
            return


def detect(seeds: Sequence[str]) -> str:
    """This machine's address; "" if it has no route. Blocks."""
    return next(iter(_sources(_hosts(seeds)) or _sources(ANYWHERE)), "")


def successor(address: str, seeds: Sequence[str]) -> str:
    """Return the machine's new address if it has replaced `address`, and otherwise "". Blocks.

    A network link or a name server that is down does not count as a change of address.
    """
    # Without a route to a seed, the default route may have another source address although nothing has moved. So it is
    # consulted only if the machine no longer has `address`.
    found = _sources(_hosts(seeds)) or ([] if is_assigned(address) else _sources(ANYWHERE))
    return found[0] if found and address not in found else ""


def is_assigned(address: str) -> bool:
    """Whether this machine has the address. Returns True if that cannot be determined."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def source_addresses(host: str) -> list[str]:
    """The addresses from which this machine would connect to each address of a host. Blocks."""
    found = []
    with suppress(OSError, ValueError):
        for family, kind, protocol, _, target in socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind, protocol) as probe:
                if family == socket.AF_INET6:
                    probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
                probe.connect(target)  # with UDP, this only chooses a route and sends nothing
                found.append(str(probe.getsockname()[0]))
    return found


def _sources(hosts: Iterable[str]) -> list[str]:
    """Return the source addresses for these hosts, without those that other machines cannot reach.

    Those are IPv6 link-local and loopback addresses. Loopback occurs if a seed is this machine itself, because Debian
    resolves a machine's own name to 127.0.1.1.
    """
    found = [ip_address(address) for host in hosts for address in source_addresses(host)]
    return [str(each) for each in found if not each.is_loopback and not (each.version == 6 and each.is_link_local)]


def _hosts(seeds: Sequence[str]) -> list[str]:
    hosts = []
    for seed in seeds[:SEEDS_MAX]:
        with suppress(ValueError):
            if not seed.startswith(LEASE_SEED):
                hosts.append(urlsplit(seed if seed.startswith(PAGE_SEEDS) else f"//{seed}").hostname or "")
    return [host for host in hosts if host]
