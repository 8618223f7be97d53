"""Resolves a tag to a digest. From then on a pull is by digest.

The policy says who resolves it (`mirror.access.policy.Tags`). Usually that is the registry, asked with the client's own
credentials, and all nodes learn the answer. With `cluster` they use that answer until the TTL is over. When the
registry does not answer in time, the rule in `mirror.cluster.meaning` applies, for authorized clients only. With
`deleted = "keep"` it also applies when the registry answers 404.

Nodes ask a registry together, unless it is protected (`mirror.herd.tags`). On one node, clients with the same question
and credentials share one request, unless the tag was invalidated in between. If the cluster knows a meaning, they wait
for `BUDGET_S` at most, and a later answer is kept for the next client.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from mirror.access.policy import Deleted
from mirror.access.policy import Tags as Rule
from mirror.errors import NotFoundError, RefusedError, SourceError, UnavailableError
from mirror.herd.tags import Meaning
from mirror.oci import Descriptor, Digest, Tag
from mirror.upstream.refusals import InconclusiveError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.access.authorization import Authorization
    from mirror.access.policy import Policy
    from mirror.cluster.keys import Known
    from mirror.content.source import Request, Source
    from mirror.oci import Repository

log = logging.getLogger("mirror.tags")

BUDGET_S: Final = 5.0
"""How long the registry may take when there is something else to say. More makes pulls wait longer while it is away,
less lets a slow one go unheard."""

SILENT_BUDGET_S: Final = 0.2
"""The same for one that was silent the last time. It is asked each time, and has `BUDGET_S` again when it answered."""

RENEWAL_S: Final = 60.0
"""How old what the cluster knows may be before the same is said again, where the registry is asked each time. It is of
use only when the registry goes away; less costs all nodes more messages."""

_Question = tuple["Repository", "Tag", str, "str | None", int]


class Together(Protocol):
    """The registries, where nodes ask them together."""

    async def meaning(self, request: Request, age_max_s: float, invalidated_at: int) -> Meaning:
        """What the registry says, or said to another node.

        Not more than `age_max_s` ago, nor before the invalidation that this node knows of. Raises `SourceError`.
        """
        ...


class Knowledge(Protocol):
    """What the cluster knows of tags; `now` and `at` are in seconds of Unix time."""

    def known(self, repository: Repository, tag: Tag, now: float) -> Known:
        """What is known of a tag."""
        ...

    def verified(self, repository: Repository, tag: Tag, digest: Digest, at: float, old_s: float) -> None:
        """The registry said then what a tag means. It need not be told if somebody said the same within `old_s`."""
        ...


class Deletion(NamedTuple):
    """What to do about a tag that the registry no longer has: the image to serve, if any, and the reason in words."""

    kept: Digest | None
    reason: str


def judge_deletion(known: Known, copies: Callable[[Digest], int], policy: Policy, registry: str) -> Deletion | None:
    """Apply the `deleted` rule after a 404; None if no node can serve the tag's image."""
    count = copies(known.last) if known.last else 0
    if not count:
        return None
    held = f"the registry does not have this tag, but {count} node{' holds' if count == 1 else 's hold'} {known.last}"
    if policy.is_protected(registry):
        return Deletion(None, f"{held}; deleted tags of a protected registry are never served")
    if known.recalled:
        return Deletion(None, f"{held}; it is not served, because the tag was invalidated")
    if policy.of(registry).deleted is not Deleted.KEEP:
        return Deletion(None, f'{held}; to serve it, set deleted = "keep" in [registries."{registry}"]')
    return Deletion(known.last, f'{held}; it is served because of deleted = "keep"')


class Tags:
    """Resolves tags.

    `objects` describes manifests, and `remember` gets the registry's answers. `copies` counts the nodes that can serve
    an image, and `kept` is called with the registry whenever a deleted tag is served.
    """

    def __init__(
        self,
        objects: Source,
        together: Together,
        authorization: Authorization,
        knowledge: Knowledge,
        policy: Callable[[], Policy],
        *,
        remember: Callable[[Request, Digest], Awaitable[None]],
        clock: Callable[[], float],
        copies: Callable[[Digest], int] = lambda _: 0,
        kept: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._copies = copies
        self._kept = kept
        self._objects = objects
        self._together = together
        self._authorization = authorization
        self._knowledge = knowledge
        self._policy = policy
        self._remember = remember
        self._clock = clock
        self._asking: dict[_Question, asyncio.Task[Descriptor]] = {}
        self._silent: set[str] = set()  # registries of which something is known, and that did not answer in time

    async def resolve(self, request: Request) -> Descriptor:
        """Describe what the request's tag means. Raises `SourceError`; `NotFoundError` where policy says so."""
        repository, tag = request.repository, request.reference
        assert isinstance(tag, Tag), "a digest means itself"
        rules = self._policy().of(repository.registry)
        rule = rules.tag_rule(repository.name, tag)
        if rule is Rule.NEVER:
            raise NotFoundError("this tag is not mirrored: only digests are")
        known = self._knowledge.known(repository, tag, self._clock())
        client = (repository, request.authorization)
        fresh = known.fresh(self._clock(), rules.tag_ttl_s)
        if rule is Rule.CLUSTER and fresh is not None and self._authorization.admits(*client):
            with suppress(SourceError):  # nobody has what it means: the registry may know better
                return await self._describe(request, fresh)
        try:
            return await self._ask(request, known)
        except UnavailableError as error:
            # Looked up anew: others may have told something while the registry was waited for.
            last = self._knowledge.known(repository, tag, self._clock()).last
            if last is None or not self._authorization.admits_unasked(*client, error):
                raise
            log.warning("serving the last known image of %s:%s: %s", repository, tag, error)
            return await self._describe(request, last)
        except RefusedError as refusal:
            known = self._knowledge.known(repository, tag, self._clock())
            deletion = refusal.status == 404 and judge_deletion(
                known, self._copies, self._policy(), repository.registry
            )
            if not deletion:
                raise
            log.warning("%s:%s: %s", repository, tag, deletion.reason)
            if deletion.kept is None:
                raise
            descriptor = await self._describe(request, deletion.kept)
            self._kept(repository.registry)
            return descriptor

    async def _describe(self, request: Request, digest: Digest) -> Descriptor:
        descriptor = await self._objects.resolve(request.by_digest(digest))
        self._authorization.attested(request.repository, request.kind, digest)
        return descriptor

    async def _ask(self, request: Request, known: Known) -> Descriptor:
        """What the registry says; raises `UnavailableError` when it does not, be it in time only."""
        assert isinstance(request.reference, Tag)
        question = (
            request.repository,
            request.reference,
            request.accept,
            request.authorization,
            known.invalidated_at,
        )
        asking = self._asking.get(question)
        if asking is None:
            asking = self._asking[question] = asyncio.create_task(self._verify(request, request.reference, known))
            asking.add_done_callback(lambda task: self._answered(question, task))
        registry = request.repository.registry
        budget_s = SILENT_BUDGET_S if registry in self._silent else BUDGET_S
        done, _ = await asyncio.wait({asking}, timeout=budget_s if known.last else None)
        if not done:
            self._silent.add(registry)
            raise UnavailableError(f"{registry} did not answer within {budget_s:g} s")
        return asking.result()

    async def _verify(self, request: Request, tag: Tag, known: Known) -> Descriptor:
        repository = request.repository
        rules = self._policy().of(repository.registry)
        asked_at = self._clock()  # what was asked before an invalidation must not count as verified after it
        if self._policy().is_protected(repository.registry):
            meaning = Meaning(await self._authorization.resolve(request))
        else:
            age_max_s = rules.tag_age_max_s(repository.name, tag)
            meaning = await self._together.meaning(request, age_max_s, known.invalidated_at)
        digest, at = meaning.descriptor.digest, asked_at - meaning.age_s
        if not meaning.age_s:
            at = known.date_of_answer(digest, at)
        self._knowledge.verified(repository, tag, digest, at, min(RENEWAL_S, rules.tag_ttl_s))
        await self._remember(request, digest)
        return meaning.descriptor

    def _answered(self, question: _Question, task: asyncio.Task[Descriptor]) -> None:
        del self._asking[question]
        # Whoever still waits is told of an error; that nobody does is none.
        if not task.cancelled() and not _is_silence(task.exception()):
            self._silent.discard(question[0].registry)


def _is_silence(error: BaseException | None) -> bool:
    return isinstance(error, UnavailableError) and not isinstance(error, InconclusiveError)
