"""Refuses the redirects and token servers that the node's containerd would refuse in a direct pull.

containerd's *destination policy* keeps a registry from sending it into the node's network. A host may lead only to
public addresses and to its own class of address, and a host with TLS only to others with TLS. containerd does not see
the requests that the agent sends for it, so the agent applies the same rules.

It does so only where containerd enforces them. Any other runtime would follow the redirect itself after the agent's
refusal, so the cluster would lose the mirror and gain nothing.

Source: containerd 2.4.4's docs/destination-policy.md.
"""

import errno
from enum import Enum
from ipaddress import IPv6Address, ip_address, ip_network
from typing import TYPE_CHECKING, Final

from cachetools import LRUCache
from starlette.datastructures import Headers

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.types import Scope

    from mirror.upstream.urls import Origin

HOSTS_MAX: Final = 1024
"""The maximum number of hosts whose class of address is remembered. Any other host counts as public."""

_USER_AGENTS: Final = ("containerd/", "skvaller")
"""The clients to which the policy applies: containerd, and the agent, which prefetches and checks images for it."""


class AddressClass(Enum):
    """The classes between which containerd distinguishes. `mirror.upstream.address_guard` refuses most of the rest."""

    PUBLIC = "public"
    PRIVATE = "private"
    SHARED = "carrier-grade NAT"
    LOOPBACK = "loopback"
    RESERVED = "reserved"


_NETWORKS: Final = {
    ip_network(network): kind
    for kind, networks in (
        (AddressClass.PRIVATE, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7", "fec0::/10")),
        (AddressClass.SHARED, ("100.64.0.0/10",)),
        (AddressClass.LOOPBACK, ("127.0.0.0/8", "::1/128")),
    )
    for network in networks
}
_NAT64: Final = ip_network("64:ff9b::/96")


class ForbiddenError(PermissionError):
    """A request was not sent, because the destination policy forbids its server."""

    def __init__(self, server: Origin, why: str) -> None:
        super().__init__(errno.EACCES, f"containerd's destination policy forbids {server}, which {why}")


def class_of(text: str) -> AddressClass:
    """Return the class of an IP address, or of the IPv4 address that it stands for."""
    address = ip_address(text)
    if isinstance(address, IPv6Address):
        translated = ip_address(address.packed[-4:]) if address in _NAT64 else None
        address = address.ipv4_mapped or address.sixtofour or translated or address
    otherwise = AddressClass.PUBLIC if address.is_global else AddressClass.RESERVED
    return next((kind for network, kind in _NETWORKS.items() if address in network), otherwise)


class DestinationPolicy:
    """`is_enforced` returns whether the node's containerd enforces its policy now."""

    def __init__(self, is_enforced: Callable[[], bool]) -> None:
        self._is_enforced = is_enforced
        self._classes: LRUCache[str, AddressClass] = LRUCache(HOSTS_MAX)

    def applies_to(self, user_agent: str) -> bool:
        """Whether the policy limits the requests of a client. It limits those that name no client, too."""
        is_covered = not user_agent or user_agent.startswith(_USER_AGENTS)
        return is_covered and self._is_enforced()

    def must_confine(self, scope: Scope) -> bool:
        """Whether the sender of a request to the agent must not be sent to a token server.

        Without TLS to the agent, containerd would accept any server on loopback, also after a redirect.
        """
        return scope.get("scheme") == "http" and self.applies_to(Headers(scope=scope).get("user-agent", ""))

    def connected(self, host: str, address: str) -> None:
        """Record the address at which a host has accepted a connection. Its other addresses prove nothing."""
        self._classes[host] = class_of(address)

    def allowed_class(self, first: Origin, server: Origin) -> AddressClass | None:
        """Return the class that `server` may have besides `PUBLIC`, if `first` has led to it. None allows any.

        Raises `ForbiddenError` if it may not be contacted at any address.
        """
        if (first.scheme, server.scheme) == ("https", "http"):
            raise ForbiddenError(server, "has no TLS")
        return None if server.host == first.host else self._classes.get(first.host, AddressClass.PUBLIC)


def allowed_addresses(server: Origin, addresses: list[tuple[int, str]], allowed: AddressClass) -> list[tuple[int, str]]:
    """Return the pairs of family and address that are public or `allowed`. Raises `ForbiddenError` if none is."""
    kept = [each for each in addresses if class_of(each[1]) in {AddressClass.PUBLIC, allowed}]
    if not kept:
        raise ForbiddenError(server, f"has a {class_of(addresses[0][1]).value} address")
    return kept
