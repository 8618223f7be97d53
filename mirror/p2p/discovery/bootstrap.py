"""Turns the `seeds` setting into the addresses through which an agent can join. There are three kinds of entry:

- An address such as `10.0.0.7:29993`, or a DNS name such as `skvaller.skvaller.svc:29993`. Gossip resolves these itself
  at each attempt to join.
- A URL such as `https://example.com/seeds`. It serves seeds that are separated by commas or white space, and may have
  comments (`# ...`).
- `lease:NAME`, a Kubernetes Lease in the pod's namespace whose holder is the seed (see `election`).

An agent polls URLs and Leases while it is alone. After it has joined, it keeps polling only if it is among the first
`POLLERS_MAX` members by name, or holds the Lease. The load on the URL or the API server therefore does not grow with
the cluster. Gossip spreads any new members that the polling agents find. A cluster that has formed is not affected by
an outage of a seed, a URL, the API server or DNS.
"""

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.options import LEASE_SEED, PAGE_SEEDS
from mirror.p2p.discovery.polling import POLL_INTERVAL_S, SeedError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path
    from typing import NoReturn

    from mirror.p2p.discovery.known_members import KnownMembers
    from mirror.p2p.discovery.polling import SeedSource

log = logging.getLogger("mirror.bootstrap")

POLLERS_MAX: Final = 3
"""The number of members that keep polling URLs and Leases after they have joined."""
BOOT_S: Final = 120.0
"""How long after the agent's start its node may still lack a network, such as kube-proxy's route to the API server."""
BOOT_RETRY_S: Final = 1.0
"""The delay before a failed poll is retried during that time, if the agent is alone."""
LEAVE_S_MAX: Final = 2.0
"""The longest time that a stopping agent waits for the API server to release its Leases."""


class Bootstrap:
    """All seeds of an agent. `run` polls the URLs and Leases among them.

    - `seeds` are the validated entries of the setting.
    - `me` is this agent's own `host:port`.
    - `environment` has the variables with the address of the Kubernetes API.
    - `account` is the directory of the pod's service account.
    - `met` has the stored addresses of members from earlier runs.

    Raises `SettingsError` if a Lease is listed but the agent does not run in a pod.
    """

    def __init__(
        self,
        seeds: Sequence[str],
        me: str,
        environment: Mapping[str, str],
        account: Path | None = None,
        *,
        met: KnownMembers,
    ) -> None:
        self.met = met
        """The members from earlier runs, which are extra seeds while this agent is alone."""
        self.fixed = tuple(seed for seed in seeds if not seed.startswith((*PAGE_SEEDS, LEASE_SEED)))
        """The addresses and DNS names, which gossip resolves itself."""
        self._sources: dict[str, SeedSource] = {}
        for seed in seeds:
            # Imported only when needed, mainly to avoid loading the HTTP client.
            if seed.startswith(PAGE_SEEDS):
                from mirror.p2p.discovery.http_seeds import HttpSeeds  # noqa: PLC0415

                self._sources[seed] = HttpSeeds(seed)
            elif seed.startswith(LEASE_SEED):
                from mirror.p2p.discovery.kubernetes import ACCOUNT, KubernetesApi  # noqa: PLC0415
                from mirror.p2p.discovery.lease_seed import LeaseSeed  # noqa: PLC0415

                api = KubernetesApi(environment, account or ACCOUNT)
                self._sources[seed] = LeaseSeed(api, seed.removeprefix(LEASE_SEED), me)
        self._errors: dict[str, str] = {}

    def seeds(self) -> list[str]:
        """Return the latest seeds of all polled sources, as `host:port`."""
        return [seed for source in self._sources.values() for seed in source.seeds]

    async def run(self, name: str, others: Callable[[], Sequence[str]]) -> None:
        """Poll until cancelled, then release this agent's Leases. Return at once if there is nothing to poll.

        `name` is this agent's name, and `others` returns the names of the other members.
        """
        try:
            # Each source has its own task, because a write to a Lease can take half a minute.
            async with asyncio.TaskGroup() as tasks:
                for seed, source in self._sources.items():
                    tasks.create_task(self._keep_polling(seed, source, name, others))
        finally:
            with suppress(SeedError, TimeoutError):  # the Lease then expires
                async with asyncio.timeout(LEAVE_S_MAX):
                    for source in self._sources.values():
                        await source.leave()

    async def _keep_polling(
        self, seed: str, source: SeedSource, name: str, others: Callable[[], Sequence[str]]
    ) -> NoReturn:
        now = asyncio.get_running_loop().time
        booted_at = now() + BOOT_S
        while True:
            # An agent that is alone is among the first too. `must` is true while this agent holds the source's Lease.
            is_among_first = sum(other < name for other in others()) < POLLERS_MAX
            wait_s = await self._poll(seed, source) if is_among_first or source.must else POLL_INTERVAL_S
            if seed in self._errors and now() < booted_at and not others():
                wait_s = min(wait_s, BOOT_RETRY_S)
            await asyncio.sleep(wait_s)

    async def _poll(self, seed: str, source: SeedSource) -> float:
        """Poll one source, and log a change of its seeds or its error. Return the seconds until the next poll."""
        before = source.seeds
        last_error = self._errors.pop(seed, None)
        try:
            wait_s = await source.ask(asyncio.get_running_loop().time())
        except SeedError as error:
            self._errors[seed] = str(error)
            if self._errors[seed] != last_error:
                log.warning("seed %s: %s; retrying", seed, error)
            return POLL_INTERVAL_S
        if last_error is not None or source.seeds != before:
            log.info("seed %s now lists %s", seed, ", ".join(source.seeds) or "no agent")
        return wait_s
