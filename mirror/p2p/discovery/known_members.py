"""Stores the addresses of some members in a file, so that an agent can rejoin after a restart while its seeds are down.

The stored addresses are used as seeds only while the agent is alone.
"""

import asyncio
import logging
import random
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from mirror.core.addresses import host_port
from mirror.core.line_files import write_lines
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from gossip import Member

KEPT_MAX: Final = 16
"""The maximum number of addresses in the file."""
ASKED_MAX: Final = 4
"""The maximum number of stored addresses used in one attempt to join. An attempt contacts a limited number of
addresses, and these must not displace the configured seeds.
"""
UPDATE_INTERVAL_S: Final = 10.0
"""How often the stored addresses are compared with the current members."""
PORT_MAX: Final = 65535

log = logging.getLogger("mirror.seeds")


class KnownMembers:
    """The stored members, each as `address:port`. Without a file, nothing is stored."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._rng = random.Random()  # noqa: S311 (no secret)
        self._kept: list[str] = []
        if file is not None:
            with suppress(OSError, UnicodeDecodeError):
                self._kept = [line for line in file.read_text().splitlines()[:KEPT_MAX] if _is_address(line)]

    @classmethod
    def beside(cls, epoch_file: Path | None) -> KnownMembers:
        """Use the `.met` file next to an agent's epoch file."""
        return cls(epoch_file and epoch_file.with_name(f"{epoch_file.name}.met"))

    def seeds(self) -> list[str]:
        """Return a random sample of the stored addresses."""
        return self._rng.sample(self._kept, min(ASKED_MAX, len(self._kept)))

    async def note(self, members: Sequence[Member]) -> None:
        """Replace the stored addresses with a random sample of these members, if the stored ones are outdated.

        They are outdated if at most half of a full sample is left. For example, a large cluster has a sample of 16,
        which is replaced once 8 or fewer of its addresses belong to members.
        """
        addresses = [address for each in members if _is_address(address := host_port(each.address, each.router_port))]
        wanted = min(KEPT_MAX, len(addresses))
        if self._file is None or not addresses or 2 * len(set(addresses).intersection(self._kept)) > wanted:
            return
        self._kept = self._rng.sample(addresses, wanted)
        try:
            await in_thread(write_lines, self._file, self._kept)
        except OSError as error:
            log.warning("%s: %s; an agent that restarts while its seeds are down stays alone", self._file, error)
            self._file = None

    async def watch(self, members: Callable[[], Sequence[Member]]) -> None:
        """Update the file periodically until cancelled. Return if there is no file, or it cannot be written."""
        while self._file is not None:
            await self.note(members())
            await asyncio.sleep(UPDATE_INTERVAL_S)


def _is_address(text: str) -> bool:
    host, _, port = text.rpartition(":")
    try:
        ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return port.isascii() and port.isdecimal() and 0 < int(port) <= PORT_MAX
