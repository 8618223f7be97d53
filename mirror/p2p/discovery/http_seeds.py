"""A seed source that downloads a list of seeds over HTTP."""

import asyncio
import os
from typing import TYPE_CHECKING, Final
from urllib.parse import urljoin

import aiohttp

from gossip.config import SEEDS_MAX
from mirror.core.content.aiohttp_response import CLIENT_ERRORS, read_body
from mirror.core.content.http_response import reason
from mirror.core.options import read_addresses
from mirror.core.plain_text import plain_text
from mirror.core.threads import in_thread_or_here
from mirror.core.tls import tls_context
from mirror.p2p.discovery.polling import POLL_INTERVAL_S, SeedError
from mirror.upstream.proxies import Proxies

if TYPE_CHECKING:
    import ssl
    from collections.abc import Sequence

PAGE_S_MAX: Final = 5.0
"""The timeout for downloading the list, including redirects."""
PAGE_BYTES_MAX: Final = 1 << 16
"""The maximum size of the list."""
REDIRECTS_MAX: Final = 10
"""The maximum number of requests in one chain of redirects."""


class HttpSeeds:
    """Polls a URL that serves a list of seeds."""

    must = False
    """Whether this agent must keep polling even if other members poll too. That is needed only to renew a Kubernetes
    Lease.
    """

    def __init__(self, url: str) -> None:
        self.seeds: Sequence[str] = ()
        self._url = url
        self._tls: ssl.SSLContext | None = None

    async def ask(self, _now: float) -> float:
        """Download the list, and keep its first `SEEDS_MAX` seeds. Return the seconds until the next poll."""
        try:
            async with asyncio.timeout(PAGE_S_MAX), aiohttp.ClientSession() as session:
                text = plain_text((await self._download(session)).decode())
            self.seeds = read_addresses(text)[:SEEDS_MAX]
        except CLIENT_ERRORS as error:
            raise SeedError(reason(error)) from error
        return POLL_INTERVAL_S

    async def _download(self, session: aiohttp.ClientSession) -> bytes:
        """Return the list's bytes. Redirects are followed here, because each URL may need another proxy."""
        url = self._url
        proxies = Proxies.read(os.environ)
        for _ in range(REDIRECTS_MAX):
            if self._tls is None and url.lower().startswith("https:"):
                self._tls = await in_thread_or_here(tls_context, system_cas=True)
            async with session.get(
                url, proxy=proxies.find(url), ssl=self._tls or True, allow_redirects=False
            ) as response:
                if response.status == 200:
                    return await read_body(response, PAGE_BYTES_MAX)
                if response.status // 100 != 3 or "Location" not in response.headers:
                    raise SeedError(f"the server answers {response.status}")
                url = urljoin(url, response.headers["Location"])
        raise SeedError("the server redirects too often")

    async def leave(self) -> None:
        """Do nothing, because there is nothing to release."""
