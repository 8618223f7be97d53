"""Parses `registry_ports`: extra client ports that each serve one registry.

podman, skopeo and similar clients do not tell a mirror which registry a request is for. They can be pointed at a path
that starts with the registry's name. However, they learn how to authenticate from `/v2/`, which all such paths share,
so they never request a token. A registry that requires a token even for public images, such as Docker Hub, then refuses
their requests.

A separate port for a registry has three advantages. Its `/v2/` returns that registry's authentication challenge. The
registry's name may include a port. And the client sends the credentials that it has stored for the port.
"""

from dataclasses import dataclass
from typing import Final

from mirror.core.oci import InvalidReferenceError, parse_registry
from mirror.core.options import read_port, words

REGISTRY_PORTS_MAX: Final = 16
"""The maximum number of registry ports. Each one is a listening socket with its own connections."""


@dataclass(frozen=True, slots=True)
class RegistryPort:
    """A port and the registry that it serves."""

    registry: str
    port: int

    def __str__(self) -> str:
        return f"{self.registry}={self.port}"


def read_registry_ports(text: str) -> tuple[RegistryPort, ...]:
    """Parse `NAME=PORT` items separated by commas or white space. Raises ValueError, which says what is allowed."""
    ports = []
    for word in words(text):
        name, _, port = word.rpartition("=")
        try:
            registry = parse_registry(name)
        except InvalidReferenceError as error:
            raise ValueError(f"NAME=PORT, such as docker.io=29996 ({error})") from error
        ports.append(RegistryPort(registry, read_port(port)))
    if len({each.registry for each in ports}) != len(ports):
        raise ValueError("one port for each registry")
    if len(ports) > REGISTRY_PORTS_MAX:
        raise ValueError(f"at most {REGISTRY_PORTS_MAX} ports")
    return tuple(ports)
