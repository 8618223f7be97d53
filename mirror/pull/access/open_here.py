"""Says what this node's clients get without a password, and records the registry's answers to such requests.

A repository is *open here* if it is open everywhere (`mirror.pull.access.open_repositories`), or if the registry serves
it to the credentials that this node adds (`mirror.pull.access.node_credentials`).

A registry can also open single tags. So once it has refused a repository, a yes opens only that image. The repository
then is *mixed*, and its holders ask about each of their images (`mirror.pull.access.stored`). If none is refused within
`REOPEN_S`, the next yes opens the whole repository.

If a public repository was refused for a while, and a node holds an image that it has deleted, the agents may take that
image for a private one. The repository then stays mixed, and each node downloads its manifests from the registry.
"""

from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Repository
from mirror.p2p.cluster.grant_clients import ANY_IDENTITY, ANYBODY, Form, for_image
from mirror.p2p.cluster.grant_table import REPOSITORIES_MAX
from mirror.p2p.cluster.grants import RENEWAL_S
from mirror.pull.access.proof import Fact, Scope

if TYPE_CHECKING:
    from collections.abc import Hashable

    from cachetools import TTLCache

    from mirror.core.oci import Digest
    from mirror.p2p.cluster.grant_clients import ClientIds
    from mirror.pull.access.node_credentials import NodeCredentials
    from mirror.pull.access.open_repositories import OpenRepositories
    from mirror.pull.access.proof import Proof

STORED_S: Final = 86400.0
"""The age at which the holders of an image renew an answer without any pull."""
ABANDONED_S: Final = 2 * STORED_S
"""The age at which an answer shows that no node with its credentials holds the image any more."""
REOPEN_S: Final = 150.0
"""The time in which all holders have noticed a mixed repository, and have asked about their images."""


class OpenHere:
    """`in` says whether a repository is open here. A `client` is one without a password."""

    def __init__(self, everywhere: OpenRepositories, credentials: NodeCredentials) -> None:
        self.everywhere = everywhere
        self.credentials = credentials
        self.grants = everywhere.grants
        self.policy = everywhere.policy
        self._needs_own: TTLCache[Hashable, None] = expiring_cache(STORED_S, REPOSITORIES_MAX)

    def __contains__(self, repository: object) -> bool:
        assert isinstance(repository, Repository)
        if repository in self.everywhere:
            return True
        last = partial(self.grants.last, repository)
        for logins in self.credentials.replaced(repository):
            if next((each for each in map(last, logins) if each is not None), False):
                return True
        return bool(last(self.credentials.without_password(repository)))

    def answer(self, repository: Repository) -> bool | None:
        """Whether the registry last served a repository to the first client that this node can ask for."""
        return self.grants.last(repository, self._asked_for(repository)[0])

    def age_s(self, repository: Repository) -> float:
        """The age of the oldest answer that this node needs. A changed login or header has none yet."""
        ages = partial(self.grants.age_s, repository)
        own_s = min(map(ages, self.credentials.own(repository)), default=0.0)
        if not self.can_ask_bare(repository):
            return own_s
        return ages([ANYBODY]) if self.grants.last(repository, [ANYBODY]) else max(ages([ANYBODY]), own_s)

    def can_ask_bare(self, repository: Repository) -> bool:
        """Whether this node can ask about a repository without its credentials."""
        needs_own = repository in self._needs_own or self.credentials.has_certificate(repository.registry)
        return not (needs_own and self.credentials.own(repository))

    def needs_credentials(self, repository: Repository) -> None:
        """Record that only a request with this node's credentials has got an answer."""
        self._needs_own[repository] = None

    def image_answer(self, repository: Repository, digest: Digest) -> bool | None:
        """Whether the registry last served one image without a password. None if it has not answered."""
        if any(self.grants.last(repository, for_image(each, digest)) for each in self._all(repository)):
            return True
        return False if self.is_refused(repository, self.credentials.without_password(repository), digest) else None

    def is_refused(self, repository: Repository, client: ClientIds, digest: Digest) -> bool:
        """Whether the registry has refused a client one image, since it last closed the repository."""
        image = for_image(client, digest)
        is_current = self.grants.age_s(repository, image) <= self.grants.closed_s(repository, client)
        return self.grants.last(repository, image) is False and is_current and not self.grants.last(repository, client)

    def is_mixed(self, repository: Repository) -> bool:
        """Whether single images of a repository are served without a password."""
        answers = (self.grants.answers(repository, Form.IMAGE, each) for each in self._all(repository))
        return any(allows for some in answers for allows, _ in some)

    def is_restricted(self, repository: Repository, client: ClientIds) -> bool:
        """Whether a yes for one image would say nothing about the others."""
        if self.grants.last(repository, client) is not False:
            return False
        answers = self.grants.answers(repository, Form.IMAGE, client)
        has_private = any(not allows and age_s < ABANDONED_S for allows, age_s in answers)
        return has_private or not any(allows and age_s > REOPEN_S for allows, age_s in answers)

    def may_reopen(self, repository: Repository) -> bool:
        """Whether the next yes would open a repository that was refused."""
        clients = (each for each in self._all(repository) if self.grants.last(repository, each) is False)
        return any(not self.is_restricted(repository, each) for each in clients)

    def is_image_due(self, repository: Repository, digest: Digest, age_s_max: float) -> bool:
        """Whether an image of a mixed repository lacks a recent answer, or has a yes from before another's no."""
        for client in self._asked_for(repository):
            age_s = self.grants.age_s(repository, for_image(client, digest))
            if age_s > min(age_s_max, self.grants.closed_s(repository, client)):
                return True
            if self.grants.last(repository, for_image(client, digest)):
                answers = self.grants.answers(repository, Form.IMAGE, client)
                return any(not allows and refused_s < age_s for allows, refused_s in answers)
        return False

    def record(
        self,
        repository: Repository,
        client: ClientIds,
        digest: Digest | None,
        proof: Proof,
        *,
        since: float,
        renewal_s: float = RENEWAL_S,
    ) -> None:
        """Publish what an answer about an image proves. `since` and `renewal_s` are as for `Grants.allow`."""
        grants = self.grants
        image = for_image(client, digest) if digest else None
        if proof.fact is Fact.DENIED:
            for each in filter(None, (client, image)):
                grants.refuse(repository, each)
        elif proof.scope is Scope.OBJECT:
            if image:
                grants.allow(repository, image, since, renewal_s)
        elif proof.fact is not Fact.NOTHING:
            grants.allow(repository, client, since, renewal_s)

    def has_password(self, repository: Repository) -> bool:
        """Whether the registry last let any password pull that would work on this node."""
        return self.grants.has_password(repository, self.credentials.without_password(repository))

    def has_any_identity(self, repository: Repository) -> bool:
        """Whether this node has a cloud identity, and the registry last let that of any pool pull."""
        has_identity = self.credentials.has_identity(repository)
        return has_identity and any(allows for allows, _ in self.grants.answers(repository, Form.IDENTITY))

    async def identity_answer(self, repository: Repository) -> bool | None:
        """Whether the registry last let this node's cloud identity pull. None if it has not answered."""
        answers = self.grants.answers(repository, Form.IDENTITY)
        if not (answers and self.credentials.has_identity(repository)):
            return None
        if len(answers) == 1 and (stored := self.grants.last(repository, [ANY_IDENTITY])) is not None:
            return stored
        identities = await self.credentials.identities(repository)
        return self.grants.last(repository, identities[0]) if identities else None

    def take_back(self, repository: Repository) -> None:
        """Open a repository again that a recent refusal has closed, unless it still serves some node's credentials."""
        if not any(allows for allows, _ in self.grants.answers(repository, Form.NODE)):
            for each in self._all(repository):
                self.grants.take_back(repository, each)

    def _asked_for(self, repository: Repository) -> list[ClientIds]:
        return self._all(repository) if self.can_ask_bare(repository) else self.credentials.own(repository)

    def _all(self, repository: Repository) -> list[ClientIds]:
        return [[ANYBODY], *self.credentials.own(repository)]
