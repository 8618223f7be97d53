"""Finds a seed through a Kubernetes Lease.

The agents compete for one Lease. The winner writes its address into it as the holder, and the others join the cluster
through that address.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from mirror.core.options import read_addresses
from mirror.p2p.discovery.election import RENEW_S, Election
from mirror.p2p.discovery.kubernetes import ApiError, ConflictError
from mirror.p2p.discovery.lease import LeaseObject
from mirror.p2p.discovery.polling import SeedError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.p2p.discovery.election import Lease
    from mirror.p2p.discovery.kubernetes import KubernetesApi


class LeaseSeed:
    """Polls the Lease `name`, with this agent as one of the candidates. `me` is this agent's address as a seed.

    `seeds` has the holder's address as of the last poll, and is empty if there was no valid one.
    """

    def __init__(self, api: KubernetesApi, name: str, me: str) -> None:
        self.seeds: Sequence[str] = ()
        self._lease = LeaseObject(api, name)
        self._me = me
        self._election = Election(me)

    @property
    def must(self) -> bool:
        """Whether `ask` must still be called, because this agent holds the Lease and has to renew it."""
        return self._election.mine

    async def ask(self, now: float) -> float:
        """Read the Lease, and take or renew it if the election says so. Return the seconds until the next poll."""
        try:
            if self._election.observe(await self._lease.read(), now):
                try:
                    self._election.observe(await self._write(), now)
                except ConflictError:  # another agent took it first, and is the seed
                    self._election.observe(await self._lease.read(), now)
        except ApiError as error:
            raise SeedError(str(error)) from error
        self.seeds = _addresses(self._election.holder)
        return self._election.wait_s(now)

    async def _write(self) -> Lease:
        """Take or renew the Lease. While an admission webhook holds the write, keep `seeds` up to date."""
        write = asyncio.create_task(self._lease.write(self._me))
        try:
            while not (await asyncio.wait({write}, timeout=RENEW_S))[0]:
                with suppress(ApiError):  # the write may still succeed
                    self.seeds = _addresses((await self._lease.read()).holder)
            return write.result()
        finally:
            write.cancel()
            await asyncio.gather(write, return_exceptions=True)

    async def leave(self) -> None:
        """Release the Lease, so that the next holder need not wait for it to expire."""
        try:
            if self._election.mine and (await self._lease.read()).holder == self._me:
                await self._lease.write("")
        except ApiError as error:
            raise SeedError(str(error)) from error


def _addresses(holder: str) -> Sequence[str]:
    """Return the holder as a seed if it is a valid address. Another program may have put any text in the Lease."""
    try:
        return tuple(seed for seed in read_addresses(holder) if seed == holder)  # agents always write their port
    except ValueError:
        return ()
