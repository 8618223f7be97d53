"""The ports below 1024 at which the agent also serves its client ports, with the setting `low_ports`.

An entry that a platform or the operator writes cannot name the agent's certificate. It is safe on a port that no
ordinary user can bind while the agent is down. The usual ports stay open, so that existing entries keep working.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

WITH_LOW_PORT: Final = range(29900, 30000)
"""The ports that have a low port. A wider range would lead to the ports of common servers, such as 443."""


def low_port(port: int) -> int:
    """Return the low port for a client port: its last three digits, or the port itself if it has none."""
    return port % 1000 if port in WITH_LOW_PORT else port


def low_ports_of(ports: Collection[int]) -> dict[int, int]:
    """Map each of the client ports to its low port, unless it has none or that is a client port itself."""
    return {port: low_port(port) for port in ports if low_port(port) not in ports}
