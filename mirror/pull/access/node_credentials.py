"""Says which credentials this node adds to a client's request. A yes applies only on nodes that would add the same.

| credential | added to | the same on another node if |
|---|---|---|
| a header or a client certificate, from hosts.toml or a rule | every request | the value or the certificate is equal |
| the agent's login (`mirror.upstream.agent_logins`) | a request that is challenged | its host and password are equal |
| the cloud identity | every pod's pull, by the kubelet | the provider's user name and the node's pool are equal |

The methods return clients of grants (`mirror.p2p.cluster.grant_clients`).
"""

import asyncio
import hashlib
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from cachetools import LRUCache

from mirror.core.background_tasks import BackgroundTasks
from mirror.core.expiring_cache import expiring_cache
from mirror.core.threads import in_thread_or_here
from mirror.p2p.cluster.grant_clients import ANYBODY, with_identity, with_password, without_password
from mirror.p2p.cluster.grant_table import REPOSITORIES_MAX
from mirror.upstream.challenge import read_user

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

    from cachetools import TTLCache

    from mirror.core.oci import Repository
    from mirror.p2p.cluster.grant_clients import ClientIds
    from mirror.p2p.cluster.grants import Grants
    from mirror.upstream.agent_logins import AgentLogins
    from mirror.upstream.endpoints import Registries

REFRESH_S: Final = 10.0
"""How long a repository's logins and certificates are taken to be unchanged."""
REPLACED_MAX: Final = 8
"""The number of earlier logins whose answers a changed one inherits, until the registry has answered for it."""
PROVIDER_WAIT_S: Final = 3.0
"""How long a pull in an outage waits for the credential provider's first answer."""
PROVIDER_RETRY_S: Final = 60.0
"""The pause before a provider that has failed is asked for its user name again."""


class Provider(Protocol):
    """The kubelet's credential provider on this node."""

    def is_for(self, repository: Repository) -> bool:
        """Whether it has the login for a repository."""
        ...

    def cloud(self) -> str:
        """The name of its program if that is of a known cloud, which has one user name. Otherwise it is empty."""
        ...

    async def user(self, repository: Repository) -> str | None:
        """Run it, and return its user name. None means that it has failed."""
        ...

    def of_nodes(self, repository: Repository) -> AbstractAsyncContextManager[str | None]:
        """Run it, and yield an Authorization header that stands for its login, or None."""
        ...


class NodeCredentials:
    """Call `refresh` for a repository before the other methods, and `aclose` at the end.

    `pool` is the name of this node's pool, "" if it has none, and None while that is not known.
    """

    def __init__(self, grants: Grants, registries: Registries, logins: AgentLogins, provider: Provider | None) -> None:
        self.provider = provider
        self.pool: str | None = ""
        self._grants = grants
        self._registries = registries
        self._agent_logins = logins
        self._is_fresh: TTLCache[Hashable, None] = expiring_cache(REFRESH_S, REPOSITORIES_MAX)
        self._logins: LRUCache[Repository, list[str]] = LRUCache(REPOSITORIES_MAX)
        self._replaced: LRUCache[str, tuple[str, ...]] = LRUCache(REPOSITORIES_MAX)  # by login, the latest first
        self._certificates: dict[Path, str] = {}
        self._unread = secrets.token_hex()  # stands for a certificate, and equals no other node's
        self._users: dict[str, str] = {}  # by registry
        self._provider_runs: TTLCache[Hashable, asyncio.Task[None]] = expiring_cache(PROVIDER_RETRY_S)
        self._tasks = BackgroundTasks()

    async def aclose(self) -> None:
        """End the running providers."""
        await self._tasks.aclose()

    async def refresh(self, repository: Repository) -> None:
        """Read the files with the logins and certificates for a repository, unless that has just been done."""
        hosts = self._registries.endpoints(repository.registry)
        files = [file for each in hosts for file, _ in each.client_certificates]
        if not (files or self._agent_logins.has_files) or (repository, *files) in self._is_fresh:
            return
        for file in files:
            with suppress(OSError):
                self._certificates[file] = hashlib.sha256(await in_thread_or_here(file.read_bytes)).hexdigest()
        logins = [await self._agent_logins.login_for(repository, each) for each in hosts]
        logins = [each for each in logins if each]
        if len(before := self._logins.get(repository, ())) == len(logins):
            for old, new in zip(before, logins, strict=True):
                if old != new:
                    self._replaced[new] = (old, *self._replaced.get(old, ()))[:REPLACED_MAX]
        self._logins[repository] = logins
        self._is_fresh[repository, *files] = None

    def with_password(self, registry: str, login: str) -> ClientIds:
        """Return the client with this Basic header. The agent's login would replace that, so it is no part of it."""
        return with_password(self._grants.hashes, login[6:].strip(), read_user(login), self._configured(registry))

    def without_password(self, repository: Repository, login: str = "") -> ClientIds:
        """Return the client without a password, to whose request the agent has added this login of its own or none."""
        return without_password(self._grants.hashes, self._configured(repository.registry) + login)

    def own(self, repository: Repository) -> list[ClientIds]:
        """Return the client without a password for each way in which this node adds credentials."""
        logins = ["", *self._logins.get(repository, ())]
        clients = (self.without_password(repository, each) for each in logins)
        return [each for each in clients if ANYBODY not in each]

    def replaced(self, repository: Repository) -> Iterator[list[ClientIds]]:
        """For each of the agent's logins, yield its client and those of the logins that it has replaced."""
        for login in self._logins.get(repository, ()):
            yield [self.without_password(repository, each) for each in (login, *self._replaced.get(login, ()))]

    def has_certificate(self, registry: str) -> bool:
        """Whether any host of a registry gets a client certificate."""
        return any(each.client_certificates for each in self._registries.endpoints(registry))

    def has_identity(self, repository: Repository) -> bool:
        """Whether the kubelet pulls from a repository with the node's cloud identity."""
        return self.provider is not None and self.provider.is_for(repository)

    async def identities(self, repository: Repository) -> list[ClientIds]:
        """Return the clients that stand for this node's cloud identity. The first one decides.

        A cloud's provider can fail together with its registry. So the provider's name stands for its user too.
        """
        if self.provider is None or not self.provider.is_for(repository) or self.pool is None:
            return []
        registry = repository.registry
        if registry not in self._users:
            if registry not in self._provider_runs:
                self._provider_runs[registry] = self._tasks.start(self._learn_user(self.provider, repository))
            await asyncio.wait([self._provider_runs[registry]], timeout=PROVIDER_WAIT_S)
        names = filter(None, (self._users.get(registry), self.provider.cloud()))
        return [
            with_identity(self._grants.hashes, repr((each, self.pool, self._configured(registry)))) for each in names
        ]

    def learn_users(self, repositories: Iterable[Repository]) -> None:
        """Ask the provider for its user names in advance, because it may fail once an outage has begun."""
        if self.provider is not None and not self.provider.cloud():
            for each in repositories:
                self._tasks.start(self._learn_user(self.provider, each))

    async def _learn_user(self, provider: Provider, repository: Repository) -> None:
        if user := await provider.user(repository):
            self._users[repository.registry] = user

    def _configured(self, registry: str) -> str:
        """Return a text that is equal on nodes with the same headers and certificates for a registry."""
        found = set()
        for host in self._registries.endpoints(registry):
            found |= {f"{name.lower()}: {value}\n" for name, value in host.headers}
            found |= {f"{self._certificates.get(file, self._unread)}\n" for file, _ in host.client_certificates}
        return "".join(sorted(found))
