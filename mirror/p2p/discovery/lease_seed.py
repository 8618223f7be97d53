"""The holder of a Lease as a seed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.options import read_addresses
from mirror.p2p.discovery.election import Election
from mirror.p2p.discovery.kubernetes import ApiError, ConflictError
from mirror.p2p.discovery.lease import LeaseObject
from mirror.p2p.discovery.polling import SeedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.p2p.discovery.kubernetes import KubernetesApi


class LeaseSeed:
    """A Lease, for which this agent is a candidate."""

    def __init__(self, api: KubernetesApi, name: str, me: str) -> None:
        self.seeds: Sequence[str] = ()
        self._lease = LeaseObject(api, name)
        self._me = me
        self._election = Election(me)

    @property
    def must(self) -> bool:
        """Whether this agent holds it, and so has to renew it."""
        return self._election.mine

    async def ask(self, now: float) -> float:
        """Look at the Lease, and take or renew it when it is this agent's turn."""
        try:
            if self._election.observe(await self._lease.read(), now):
                try:
                    self._election.observe(await self._lease.write(self._me), now)
                except ConflictError:  # another was faster: that one is the seed
                    self._election.observe(await self._lease.read(), now)
        except ApiError as error:
            raise SeedError(str(error)) from error
        self.seeds = _addresses(self._election.holder)
        return self._election.wait_s(now)

    async def leave(self) -> None:
        """Give the Lease up, so that the next one need not wait until it runs out."""
        try:
            if self._election.mine and (await self._lease.read()).holder == self._me:
                await self._lease.write("")
        except ApiError as error:
            raise SeedError(str(error)) from error


def _addresses(holder: str) -> Sequence[str]:
    """The holder, if it is an agent's address: anybody who may write the Lease can write anything."""
    try:
        return tuple(seed for seed in read_addresses(holder) if seed == holder)  # agents always write their port
    except ValueError:
        return ()
