"""Requests JSON from other members on their peer port, for views that need data which is not gossiped."""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

import orjson

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from mirror.p2p.cluster.members import Holder, Index

ANSWER_S_MAX: Final = 2.0
"""The timeout for one request to a member."""
AT_ONCE: Final = 16
"""The maximum number of concurrent requests that a view sends to members."""
COUNT_MAX: Final = 2**53 - 1
"""The largest integer that every JSON parser represents exactly."""


class PeerRequests(Protocol):
    """The part of the peer client that this module needs."""

    async def ask_part(self, holder: Holder, path: str) -> bytes:
        """Send a GET request to a member, and return the response's body. Raises `UnavailableError`."""
        ...


@dataclass(frozen=True, slots=True)
class MemberClient:
    """Sends requests through `peers` to the members of `cluster`."""

    peers: PeerRequests
    cluster: Index

    async def ask(self, name: str, path: str) -> dict[str, Any]:
        """Return the JSON that the member `name` serves at `path`.

        The result is empty if the member is unknown, does not respond, sends no JSON object, or runs a release that
        lacks this path.
        """
        holder = self.cluster.member(name)
        if holder is None:
            return {}
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                answer = orjson.loads(await self.peers.ask_part(holder, path))
        except UnavailableError, TimeoutError, ValueError:
            return {}
        return answer if isinstance(answer, dict) else {}


def count(value: object) -> int:
    """Return a count that another member reported, or 0 if the value is not a valid count."""
    return value if isinstance(value, int) and 0 <= value <= COUNT_MAX else 0
