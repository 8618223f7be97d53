"""The members that this agent met last, in a small file: after a restart it finds them although its seeds are down.

They are asked only while it is alone.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from gossip import Member

KEPT_MAX: Final = 16
ASKED_MAX: Final = 4
"""So many are asked at each attempt; the configured seeds are to have their turn."""
LOOK_S: Final = 10.0
PORT_MAX: Final = 65535

log = logging.getLogger("mirror.seeds")


class Met:
    """The members in a file, each as `address:port`. Without a file there are none."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._rng = random.Random()  # noqa: S311 (no secret)
        self._kept: list[str] = []
        if file is not None:
            with suppress(OSError, UnicodeDecodeError):
                self._kept = [line for line in file.read_text().splitlines()[:KEPT_MAX] if _is_place(line)]

    @classmethod
    def beside(cls, epoch_file: Path | None) -> Met:
        """The members in the file next to an agent's epoch file."""
        return cls(epoch_file and epoch_file.with_name(f"{epoch_file.name}.met"))

    def seeds(self) -> list[str]:
        """Some of them."""
        return self._rng.sample(self._kept, min(ASKED_MAX, len(self._kept)))

    async def note(self, members: Sequence[Member]) -> None:
        """Keep some of these, unless the file already has more than half as many of them as it would get."""
        places = [place for each in members if _is_place(place := _place(each))]
        wanted = min(KEPT_MAX, len(places))
        if self._file is None or not places or 2 * len(set(places).intersection(self._kept)) > wanted:
            return
        self._kept = self._rng.sample(places, wanted)
        try:
            await in_thread(_write, self._file, self._kept)
        except OSError as error:
            log.warning("%s: %s; an agent that restarts while its seeds are down stays alone", self._file, error)
            self._file = None

    async def watch(self, members: Callable[[], Sequence[Member]]) -> None:
        """Note whom this agent meets, until cancelled."""
        while self._file is not None:
            await self.note(members())
            await asyncio.sleep(LOOK_S)


def _place(member: Member) -> str:
    host = f"[{member.address}]" if ":" in member.address else member.address
    return f"{host}:{member.router_port}"


def _is_place(text: str) -> bool:
    host, _, port = text.rpartition(":")
    try:
        ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return port.isascii() and port.isdecimal() and 0 < int(port) <= PORT_MAX


def _write(file: Path, places: Sequence[str]) -> None:
    new = file.with_name(f"{file.name}.new")
    new.write_text("".join(f"{place}\n" for place in places))
    new.replace(file)
