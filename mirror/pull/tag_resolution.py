"""Resolves a tag to a digest. The rest of a pull is by digest.

The policy says who resolves it (`mirror.pull.policy.Tags`). Usually the agent asks the registry with the client's own
credentials, and all nodes learn the answer. With `cluster` they use that answer until its TTL is over.

The agent serves the last known image (`mirror.p2p.cluster.tag_precedence`) in three cases:

- The registry is down for the runtime too (`mirror.pull.outages.detection`). For a protected registry, the client must
  be authorized.
- Its token server is down, or it refuses the client and the rule is `refused = "keep"`
  (`mirror.pull.outages.token_servers`).
- The registry answers 404, the rule is `deleted = "keep"`, and the registry lets the client see the repository.

Nodes ask a registry together, unless it is protected (`mirror.p2p.coordination.tag_lookups`). On one node, clients with
the same question and credentials share one request, unless the tag was invalidated in between. A loopback name means
another registry on each machine, so only that registry resolves its tags.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from mirror.core.content.signature_lookups import is_signature_lookup
from mirror.core.errors import NotFoundError, RefusedError, SourceError, UnavailableError
from mirror.core.oci import Descriptor, Digest, Tag
from mirror.p2p.coordination.tag_lookups import KNOWN_HOLD_S, Meaning
from mirror.pull.outages.detection import SlowError
from mirror.pull.outages.verdict import Verdict
from mirror.pull.outages.waiting import SILENT_BUDGET_S, Recent, wait_awake
from mirror.pull.policy import Deleted, is_loopback
from mirror.pull.policy import Tags as Rule
from mirror.upstream.error_responses import InconclusiveError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from mirror.core.content.source import Request, Source
    from mirror.core.oci import Repository
    from mirror.p2p.cluster.keys import Known
    from mirror.pull.authorization import Authorization
    from mirror.pull.outages.checks import Check
    from mirror.pull.outages.detection import Outages
    from mirror.pull.outages.token_servers import Attempt, TokenServers
    from mirror.pull.policy import Policy

log = logging.getLogger("mirror.tags")

BUDGET_S: Final = 5.0
"""How long a pull waits for the registry if the cluster knows the tag. A later answer is kept for the next client. More
makes pulls wait longer during an outage. Less serves old images while the registry is slow."""

RENEWAL_S: Final = 60.0
"""An unchanged answer is gossiped again after this time. Less costs all nodes more messages."""

_Question = tuple["Repository", "Tag", str, "str | None", int]


class Together(Protocol):
    """Asks a registry once for all nodes that have the same question."""

    async def meaning(self, request: Request, age_max_s: float, invalidated_at: int) -> Meaning:
        """The registry's answer to this node or to another one. Raises `SourceError`.

        The answer is at most `age_max_s` old, and newer than the last invalidation that this node knows of.
        """
        ...


class Knowledge(Protocol):
    """What the cluster knows of tags; `now` and `at` are in seconds of Unix time."""

    def known(self, repository: Repository, tag: Tag, now: float) -> Known:
        """What is known of a tag."""
        ...

    def verified(self, repository: Repository, tag: Tag, digest: Digest, at: float, old_s: float) -> None:
        """Publish the registry's answer, unless a node published the same one within `old_s`."""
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
    an image, and `kept` is called with the registry whenever a deleted tag is served. `shows` returns whether a client
    can see the repository of a deleted tag and its last image. Without `outages`, every failure counts as an outage.
    `served_in_outage` is called with the registry whenever a last known image is served.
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
        shows: Callable[[Request, Digest], Awaitable[bool]] | None = None,
        outages: Outages | None = None,
        served_in_outage: Callable[[str], None] = lambda _: None,
        token_servers: TokenServers | None = None,
    ) -> None:
        self._token_servers = token_servers
        self._served_in_outage = served_in_outage
        self._shows = shows
        self._outages = outages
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
        self._silent = Recent()  # registries that timed out, and have not answered since

    async def resolve(self, request: Request) -> Descriptor:
        """Describe what the request's tag means. Raises `SourceError`; `NotFoundError` where policy says so."""
        repository, tag = request.repository, request.reference
        assert isinstance(tag, Tag), "a digest means itself"
        rules = self._policy().of(repository.registry)
        rule = rules.tag_rule(repository.name, tag)
        if rule is Rule.NEVER:
            raise NotFoundError("this tag is not mirrored: only digests are")
        if is_loopback(repository.registry):
            descriptor = await self._authorization.resolve(request)
            await self._remember(request, descriptor.digest)
            return descriptor
        known = self._knowledge.known(repository, tag, self._clock())
        client = (repository, request.authorization)
        fresh = known.fresh(self._clock(), rules.tag_ttl_s)
        if rule is Rule.CLUSTER and fresh is not None and self._authorization.admits(*client):
            with suppress(SourceError):  # no node holds that image, and the registry may have a newer one
                return await self._describe(request, fresh)
        token = self._token_servers.begin(request) if self._token_servers else None
        try:
            return await self._ask(request, tag, known)
        except RefusedError as refusal:
            if refusal.status != 404:
                return await self._despite(request, tag, refusal, token)
            kept = await self._kept_image(request, tag)
            if kept is None:
                raise
            descriptor = await self._describe(request, kept)
            self._kept(repository.registry)
            return descriptor

    async def _despite(self, request: Request, tag: Tag, refusal: RefusedError, token: Attempt | None) -> Descriptor:
        """The last known image, if an outage is behind this refusal. Otherwise the client gets the refusal."""
        if self._token_servers is None:
            raise refusal
        if self._known(request, tag).last is None and not is_signature_lookup(request):
            self._token_servers.diagnose(request, refusal, token)
            raise refusal
        reason = await self._token_servers.outage(request, refusal, token)
        if not reason:
            raise refusal
        if (last := self._known(request, tag).last) is None:
            raise UnavailableError(reason)
        return await self._serve_last(request, last, reason)

    async def _ask(self, request: Request, tag: Tag, known: Known, *, repeated: bool = False) -> Descriptor:
        """The registry's answer, or the last known image during an outage."""
        repository, asking = request.repository, self._question(request, tag, known)
        check = await self._wait(repository, asking, known)
        if not asking.done():
            failure: UnavailableError = SlowError(
                f"{repository.registry} did not answer within {self._budget_s(repository):g} s"
            )
            self._silent.add(repository.registry)
        elif isinstance(error := asking.exception(), UnavailableError):
            failure = error
        else:
            return asking.result()
        if self._last(request, tag, failure) is None:
            if self._outages:
                self._outages.diagnose(repository, failure)
            raise failure
        verdict = Verdict.OUTAGE
        if self._outages:
            verdict = await self._outages.judge(repository, failure, check, repeated=repeated)
        if asking.done() and not isinstance(asking.exception(), UnavailableError):
            return asking.result()  # it arrived during the check
        if verdict is Verdict.RETRY:
            return await self._ask(request, tag, known, repeated=True)
        if verdict is not Verdict.OUTAGE:
            self._silent.discard(repository.registry)
        elif last := self._last(request, tag, failure):  # other nodes may have had an answer meanwhile
            return await self._serve_last(request, last, str(failure))
        raise failure

    async def _serve_last(self, request: Request, last: Digest, reason: str) -> Descriptor:
        log.warning("serving the last known image of %s:%s: %s", request.repository, request.reference, reason)
        descriptor = await self._describe(request, last)
        self._served_in_outage(request.repository.registry)
        return descriptor

    def _known(self, request: Request, tag: Tag) -> Known:
        return self._knowledge.known(request.repository, tag, self._clock())

    async def _wait(self, repository: Repository, asking: asyncio.Task[Descriptor], known: Known) -> Check | None:
        """Wait for the answer, within the budget if the tag is known. A check starts while the answer is overdue."""
        if known.last is None:
            await asyncio.wait({asking})
            return None
        budget_s = self._budget_s(repository)
        usual_s = KNOWN_HOLD_S if budget_s > KNOWN_HOLD_S else 0
        await wait_awake([asking], usual_s)
        if self._outages and not asking.done():
            return await self._outages.wait_overdue(repository, asking, budget_s - usual_s)
        await wait_awake([asking], budget_s - usual_s)
        return None

    def _budget_s(self, repository: Repository) -> float:
        return SILENT_BUDGET_S if repository.registry in self._silent else BUDGET_S

    def _last(self, request: Request, tag: Tag, failure: UnavailableError) -> Digest | None:
        """The last known image, if this client may have it during an outage."""
        if not self._authorization.admits_unasked(request.repository, request.authorization, failure):
            return None
        return self._known(request, tag).last

    async def _kept_image(self, request: Request, tag: Tag) -> Digest | None:
        """The image to serve after the registry's 404, if any."""
        repository = request.repository
        known = self._knowledge.known(repository, tag, self._clock())
        deletion = judge_deletion(known, self._copies, self._policy(), repository.registry)
        if deletion is None:
            return None
        if deletion.kept and self._shows and not await self._shows(request, deletion.kept):
            deletion = Deletion(None, "the registry answers 404 for the whole repository, which may be private")
        log.warning("%s:%s: %s", repository, tag, deletion.reason)
        return deletion.kept

    async def _describe(self, request: Request, digest: Digest) -> Descriptor:
        descriptor = await self._objects.resolve(request.by_digest(digest))
        self._authorization.attested(request.repository, request.kind, digest)
        return descriptor

    def _question(self, request: Request, tag: Tag, known: Known) -> asyncio.Task[Descriptor]:
        """The request to the registry. It goes on when its clients stop waiting."""
        question = request.repository, tag, request.accept, request.authorization, known.invalidated_at
        asking = self._asking.get(question)
        if asking is None:
            asking = self._asking[question] = asyncio.create_task(self._verify(request, tag, known))
            asking.add_done_callback(lambda task: self._answered(question, task))
        return asking

    async def _verify(self, request: Request, tag: Tag, known: Known) -> Descriptor:
        repository = request.repository
        rules = self._policy().of(repository.registry)
        asked_at = self._clock()  # an answer to a request from before an invalidation must not outrank it
        if self._policy().is_protected(repository.registry):
            meaning = Meaning(await self._authorization.resolve(request))
        else:
            age_max_s = rules.tag_age_max_s(repository.name, tag)
            meaning = await self._together.meaning(request, age_max_s, known.invalidated_at)
        if self._outages and self._clock() - asked_at < BUDGET_S:
            self._outages.resolved(repository.registry)
        digest, at = meaning.descriptor.digest, asked_at - meaning.age_s
        if not meaning.age_s:
            at = known.date_of_answer(digest, at)
        self._knowledge.verified(repository, tag, digest, at, min(RENEWAL_S, rules.tag_ttl_s))
        await self._remember(request, digest)
        return meaning.descriptor

    def _answered(self, question: _Question, task: asyncio.Task[Descriptor]) -> None:
        del self._asking[question]
        # This also retrieves the error, which asyncio would log if no client waits any more.
        if not task.cancelled() and not _is_silence(task.exception()):
            self._silent.discard(question[0].registry)


def _is_silence(error: BaseException | None) -> bool:
    return isinstance(error, UnavailableError) and not isinstance(error, InconclusiveError)
