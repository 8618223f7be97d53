"""Asks a registry whether a password may pull an image, before any pod pulls with it.

The requests are those with which a runtime begins a pull, so the usual rules turn the answers into grants
(`mirror.pull.access.answers`). Three rules spare the registry and its accounts:

- A grant that is less than a day old needs no request, whichever node or image it has come from.
- A refused password is not sent for that image for a day. A missing or forbidden image gets growing pauses instead.
- A password first logs in without naming a repository. After a 401, the registry does not see it again for a day. Some
  servers accept every login, so the same follows a few refusals of a password that works nowhere.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakValueDictionary

from mirror.core.content.source import Request
from mirror.core.errors import RefusedError, SourceError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import Digest, Kind
from mirror.pull.access.clients import Shown
from mirror.pull.access.guesses import Guesses
from mirror.pull.access.logins import StandInError
from mirror.pull.access.open_here import STORED_S
from mirror.upstream.challenge import Challenge
from mirror.upstream.login_hosts import choose_login
from mirror.upstream.token_request import TokenRequest

if TYPE_CHECKING:
    from collections.abc import Hashable

    from cachetools import TTLCache

    from mirror.core.oci import Reference, Repository
    from mirror.pull.access.check import Access
    from mirror.pull.access.clients import Client
    from mirror.pull.access.logins import PrivateLogins
    from mirror.upstream.endpoints import Registries
    from mirror.upstream.login_hosts import Keyring
    from mirror.upstream.source import Upstream

AT_ONCE: Final = 4
"""The number of checks at a time. It also limits the guesses that have not been counted yet."""
ASK_S_MAX: Final = 40.0
PAUSE_S: Final = 100.0
"""How long a registry that has not answered is left alone, so that it holds up no other."""
SETTLE_S: Final = 300.0
"""How long a login is not repeated, nor a request that has failed or whose yes has yet to become a grant."""
ANSWERS_MAX: Final = 50_000
REFUSALS_MAX: Final = 3
"""The number of refusals after which a password without any grant counts as unknown to the registry."""
CHALLENGES_MAX: Final = 3
"""How many challenges one check answers. Each cache before a registry can send its own."""

_DENIED: Final = frozenset({401, 403})


class PasswordVerdict(StrEnum):
    """What a pod with a password would get in an outage."""

    OPEN = "open"
    """The password makes no difference: the image needs none, or the mirror leaves it to the runtime."""
    ACCEPTED = "accepted"
    REMEMBERED = "remembered"
    """The password has a grant, which the registry has not confirmed today."""
    REFUSED = "refused"
    UNANSWERED = "unanswered"


@dataclass(frozen=True, slots=True)
class PasswordCheck:
    """An image and a Basic header.

    Refusals are remembered for each `asker`, so a new one gets new attempts. A password of the agent's own names its
    `keyring`, and goes only to the hosts that this allows.
    """

    repository: Repository
    reference: Reference
    password: str | None = field(repr=False)
    asker: str
    keyring: Keyring | None = None


class _Pause(NamedTuple):
    until: float
    seconds: float


class PasswordChecks:
    """Applies the module's rules."""

    def __init__(self, access: Access, logins: PrivateLogins, upstream: Upstream, registries: Registries) -> None:
        self._access = access
        self._open = access.open
        self._grants = access.open.grants
        self._logins = logins
        self._upstream = upstream
        self._registries = registries
        self._turns = asyncio.Semaphore(AT_ONCE)
        self._repositories: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()
        self._logging_in = asyncio.Lock()
        self._guesses = Guesses()  # its own, so that the checks of many passwords cannot lock pods out
        self._paused: TTLCache[Hashable, None] = expiring_cache(PAUSE_S)  # by registry
        self._challenges: TTLCache[Hashable, Challenge | None] = expiring_cache(STORED_S)  # by registry
        self._works: TTLCache[Hashable, None] = expiring_cache(SETTLE_S, ANSWERS_MAX)
        self._dead: TTLCache[Hashable, None] = expiring_cache(STORED_S, ANSWERS_MAX)
        self._refusals: TTLCache[Hashable, int] = expiring_cache(STORED_S, ANSWERS_MAX)
        self._refused: TTLCache[Hashable, _Pause] = expiring_cache(2 * STORED_S, ANSWERS_MAX)
        self._served: TTLCache[Hashable, Digest] = expiring_cache(STORED_S, ANSWERS_MAX)
        self._settling: TTLCache[Hashable, None] = expiring_cache(SETTLE_S, ANSWERS_MAX)
        self._doubted: TTLCache[Hashable, None] = expiring_cache(STORED_S)

    async def check(self, check: PasswordCheck, ask_until: float) -> PasswordVerdict:
        """Return the verdict. After `ask_until` on the event loop's clock, no registry is asked."""
        repository = check.repository
        # One image's answer spares the other images of its repository their requests.
        async with self._repositories.setdefault((repository, check.password), asyncio.Lock()), self._turns:
            await self._open.credentials.refresh(repository)
            if repository in self._open or not self._open.policy().mirrors(repository, check.reference):
                return PasswordVerdict.OPEN
            client = self._access.clients.of_login(repository.registry, check.password)
            if client.shown is not Shown.PASSWORD:
                has_identity = await self._open.identity_answer(repository)
                return PasswordVerdict.OPEN if has_identity else PasswordVerdict.REFUSED
            if self._guesses.are_used_up(repository):
                return PasswordVerdict.UNANSWERED
            may_ask = asyncio.get_running_loop().time() < ask_until and repository.registry not in self._paused
            if may_ask and self._is_due(check, client):
                await self._ask_in_time(check, client)
            verdict = self._verdict(check, client)
            if verdict is PasswordVerdict.UNANSWERED and _image_key(check, client) not in self._settling:
                self._guesses.add(repository, client.hashes[0])
            return verdict

    def doubt(self, repository: Repository, password: str) -> None:
        """Have the next check ask the registry, which has just refused this password to the agent."""
        self._doubted[repository, self._access.clients.of_login(repository.registry, password).hashes[0]] = None

    def retire(self, repository: Repository, password: str) -> bool:
        """Suspend a password at a repository's registry, until that accepts it again. Return whether that was done.

        While the registry fails, no new password can get a grant. Going back to the old one then has to work.
        """
        if repository.registry in self._paused or self._upstream.condition.failing_s(repository.registry):
            return False
        client = self._access.clients.of_login(repository.registry, password)
        if client.shown is Shown.PASSWORD:
            self._grants.suspend(repository, client.hashes)
        return True

    def _is_due(self, check: PasswordCheck, client: Client) -> bool:
        if (check.repository, client.hashes[0]) in self._doubted:
            del self._doubted[check.repository, client.hashes[0]]
            self._works.pop(_login_key(check, client), None)
            return True
        is_settling = _image_key(check, client) in self._settling
        is_answered = self._verdict(check, client) in {PasswordVerdict.OPEN, PasswordVerdict.ACCEPTED}
        pause = self._refused.get(_image_key(check, client))
        is_paused = pause is not None and asyncio.get_running_loop().time() < pause.until
        return not (is_settling or is_answered or is_paused or self._is_dead(check, client))

    def _verdict(self, check: PasswordCheck, client: Client) -> PasswordVerdict:
        repository = check.repository
        digest = self._served.get(_image_key(check, client))
        if repository in self._open or (digest and self._open.image_answer(repository, digest)):
            return PasswordVerdict.OPEN
        if self._grants.last(repository, client.hashes):
            is_recent = self._grants.age_s(repository, client.hashes) < STORED_S and not self._is_dead(check, client)
            return PasswordVerdict.ACCEPTED if is_recent else PasswordVerdict.REMEMBERED
        return PasswordVerdict.REFUSED if self._is_refused(check, client) else PasswordVerdict.UNANSWERED

    def _is_refused(self, check: PasswordCheck, client: Client) -> bool:
        return _image_key(check, client) in self._refused or self._is_dead(check, client)

    def _is_dead(self, check: PasswordCheck, client: Client) -> bool:
        return _login_key(check, client) in self._dead

    async def _ask_in_time(self, check: PasswordCheck, client: Client) -> None:
        key = _image_key(check, client)
        with suppress(SourceError, StandInError, TimeoutError):
            async with asyncio.timeout(ASK_S_MAX):
                answer = await self._ask(check, client)
            if not isinstance(answer, Digest):
                self._record_refusal(check, client, answer)
                return
            self._refused.pop(key, None)
            self._served[key] = answer
            if not self._grants.last(check.repository, client.hashes):
                self._settling[key] = None
            return
        self._paused[check.repository.registry] = None
        self._settling[key] = None  # the next attempt is for another image

    def _record_refusal(self, check: PasswordCheck, client: Client, status: int) -> None:
        key = _image_key(check, client)
        earlier = self._refused.get(key)
        pause_s = STORED_S if status == 401 else min(4 * earlier.seconds if earlier else SETTLE_S, STORED_S)
        self._refused[key] = _Pause(asyncio.get_running_loop().time() + pause_s, pause_s)
        grants = self._grants
        if status == 401 and (
            grants.is_suspended(check.repository, client.hashes) or not grants.has_any_yes(client.hashes)
        ):
            login = _login_key(check, client)
            self._refusals[login] = self._refusals.get(login, 0) + 1
            if self._refusals[login] >= REFUSALS_MAX and login not in self._dead:
                self._dead[login] = None

    async def _ask(self, check: PasswordCheck, client: Client) -> Digest | int:
        """Return the image's digest, or a refusal's status. That is 401 for a failed login.

        Raises `SourceError` and `StandInError`.
        """
        repository = check.repository
        registry = repository.registry
        scope = f"repository:{repository.name}:pull"
        answered: list[Challenge | None] = []
        challenge = self._challenges.get(registry)
        challenge = challenge and replace(challenge, scope=scope)
        is_challenged = registry in self._challenges
        while len(answered) < CHALLENGES_MAX:
            header = None
            if is_challenged:
                answered.append(challenge)
                if not (header := await self._log_in(check, client, challenge)):
                    return 401
            try:
                request = Request(repository, Kind.MANIFEST, check.reference, authorization=header)
                return (await self._access.resolve(request)).digest
            except RefusedError as refusal:
                challenge = Challenge.find(refusal.headers)
                if refusal.status != 401 or not refusal.has_challenge or challenge in answered:
                    return refusal.status
            is_challenged = True
            if len(self._registries.endpoints(registry)) == 1 and (challenge is None or challenge.scope == scope):
                self._challenges[registry] = challenge
        return 401

    async def _log_in(self, check: PasswordCheck, client: Client, challenge: Challenge | None) -> str | None:
        """Return the Authorization header that answers a challenge, or None after a refusal."""
        repository = check.repository
        registry = repository.registry
        if not await self._may_send(check, challenge):
            return None
        key = _login_key(check, client)
        async with self._logging_in:
            if key not in self._works and key not in self._dead:
                *caches, itself = self._registries.endpoints(registry)
                status = await self._upstream.tokens.check_login(registry, itself, challenge, check.password)
                if status == 401:
                    self._dead[key] = None
                else:
                    self._works[key] = None
                if status == 401 and not caches:  # a cache may not know the registry's accounts
                    self._access.answers.login_refused(repository, client)
        if self._is_dead(check, client):
            return None
        if challenge is None:
            return check.password
        request = TokenRequest.of(challenge, check.password)
        status, token = await self._logins.fetch(repository, request, is_download=False)
        if token:
            return f"Bearer {token['token']}"
        if status not in _DENIED:
            self._challenges.pop(registry, None)
            raise UnavailableError(f"the token server of {registry} answered {status}")
        return None

    async def _may_send(self, check: PasswordCheck, challenge: Challenge | None) -> bool:
        """A request can reach each of a registry's hosts, so all of them must be allowed the password."""
        if check.keyring is None:
            return True
        for host in self._registries.endpoints(check.repository.registry):
            choice = await choose_login(self._registries, [check.keyring], check.repository, host, challenge)
            if choice is None or choice.objection or choice.password != check.password:
                return False
        return True


def _login_key(check: PasswordCheck, client: Client) -> Hashable:
    return check.asker, check.repository.registry, client.hashes[0]


def _image_key(check: PasswordCheck, client: Client) -> Hashable:
    return check.asker, check.repository, check.reference, client.hashes[0]
