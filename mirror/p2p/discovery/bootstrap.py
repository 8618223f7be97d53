"""Through whom an agent joins: what the setting `seeds` means now.

A seed is one of

- `10.0.0.7:29993`, an agent (*static*), or `skvaller.skvaller.svc:29993`, a name whose addresses are agents (*DNS*):
  these gossip looks up itself, at each attempt to join;
- `https://example.com/seeds`, a page with such seeds, separated by commas or white space, and comments (`# ...`)
  (*HTTP*);
- `lease:NAME`, a Lease in the pod's namespace, whose holder is the seed (*Lease*; see `election`).

An agent asks pages and Leases while it is alone. Once it has met others, only the first `ASKERS_MAX` of all members in
the order of their names go on asking: what they find they tell the others by gossip, so the load does not grow with the
cluster. Nothing that happens to a seed, a page, the API server or DNS afterwards touches a cluster that has formed.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.options import LEASE_SEED, PAGE_SEEDS
from mirror.p2p.discovery.known_members import Met
from mirror.p2p.discovery.polling import ASK_S, SeedError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from mirror.p2p.discovery.polling import Asked

log = logging.getLogger("mirror.bootstrap")

ASKERS_MAX: Final = 3
LEAVE_S_MAX: Final = 2.0
"""An agent that stops waits no longer for the API server."""


class Bootstrap:
    """All seeds of an agent; `run` keeps those up to date that have to be asked for.

    `me` is this agent's own `host:port`. The texts are those of the setting, which has checked them; `environment` and
    `account` tell how to reach the Kubernetes API. Raises `mirror.config.settings.settings.SettingsError` when a Lease
    cannot be reached from here.
    """

    def __init__(
        self,
        seeds: Sequence[str],
        me: str,
        environment: Mapping[str, str],
        account: Path | None = None,
        met: Met | None = None,
    ) -> None:
        self.met = met or Met(None)
        """Those who are asked too while this agent is alone."""
        self.fixed = tuple(seed for seed in seeds if not seed.startswith((*PAGE_SEEDS, LEASE_SEED)))
        """The static ones and the names, which gossip looks up itself."""
        self._asked: dict[str, Asked] = {}
        for seed in seeds:
            # What these need is loaded for them alone: an HTTP client above all.
            if seed.startswith(PAGE_SEEDS):
                from mirror.p2p.discovery.http_seeds import Page  # noqa: PLC0415

                self._asked[seed] = Page(seed)
            elif seed.startswith(LEASE_SEED):
                from mirror.p2p.discovery.kubernetes import ACCOUNT, KubernetesApi  # noqa: PLC0415
                from mirror.p2p.discovery.lease_seed import LeaseSeed  # noqa: PLC0415

                api = KubernetesApi(environment, account or ACCOUNT)
                self._asked[seed] = LeaseSeed(api, seed.removeprefix(LEASE_SEED), me)
        self._trouble: dict[str, str] = {}

    def seeds(self) -> list[str]:
        """What they all said last, as `host:port`."""
        return [seed for asked in self._asked.values() for seed in asked.seeds]

    async def run(self, name: str, others: Callable[[], Sequence[str]]) -> None:
        """Ask until cancelled, and then give up what this agent holds; returns at once when there is nobody to ask.

        `name` is this agent's name, `others` gives those of the members that it has met.
        """
        try:
            while self._asked:
                stands_first = sum(other < name for other in others()) < ASKERS_MAX
                waits = [await self._ask(*each) for each in self._asked.items() if stands_first or each[1].must]
                await asyncio.sleep(min(waits, default=ASK_S))
        finally:
            with suppress(SeedError, TimeoutError):  # then it runs out
                async with asyncio.timeout(LEAVE_S_MAX):
                    for asked in self._asked.values():
                        await asked.leave()

    async def _ask(self, seed: str, asked: Asked) -> float:
        """Ask one, and tell when what it says changes; returns in how many seconds to ask again."""
        before, trouble = asked.seeds, self._trouble.pop(seed, None)
        try:
            good_s = await asked.ask(asyncio.get_running_loop().time())
        except SeedError as error:
            self._trouble[seed] = str(error)
            if self._trouble[seed] != trouble:
                log.warning("seed %s: %s; tried again every %.0f s", seed, error, ASK_S)
            return ASK_S
        if trouble is not None or asked.seeds != before:
            log.info("seed %s: now %s", seed, ", ".join(asked.seeds) or "nobody")
        return good_s
