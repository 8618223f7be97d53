"""Resolves a tag at the registry once for all nodes of a zone that ask at the same time.

One node leads, as for a blob, and the others wait for its result while it renews its lease. After `PATIENCE_S` they
give up, a few at a time. A refusal applies to that one client, so then each node asks for itself at once.

If the cluster knows the tag, a node waits only `KNOWN_HOLD_S` for others, and ignores their failures except for a rate
limit. It may serve the last known image next, and a slow leader or coordinator is no reason for that.

The result is shared with its age, which the tag's policy limits (`leases.DONE_S` at most). A node that knows that the
tag was invalidated gets no result from before that.

Clients with credentials share results, and so do clients without. Credentials are not compared: each node has its own
token, and a password must not reach other members. So a client with wrong credentials may get another client's result,
as the policy of an open registry allows. Nothing is shared for a protected registry (`mirror.pull.tag_resolution`).
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

import orjson

from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError
from mirror.core.oci import Descriptor, Digest, InvalidDigestError
from mirror.p2p.coordination.leases import PATIENCE_S
from mirror.p2p.coordination.messages import Claim, Closed, End, Follow, Given, Lead, Scope, Small, Wait
from mirror.p2p.coordination.plan import TIMING, pause_s

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from mirror.core.content.source import Request, Source
    from mirror.p2p.coordination.claims import Claims

KNOWN_HOLD_S: Final = 2.0
"""Less makes more nodes ask a slow registry. More leaves it less of `mirror.pull.tag_resolution.BUDGET_S` to answer
them.
"""


@dataclass(frozen=True, slots=True)
class Meaning:
    """What the registry resolved a tag to, and how many seconds ago."""

    descriptor: Descriptor
    age_s: float = 0.0


class SharedTags:
    """The registries, asked about tags together with other nodes; see `mirror.pull.tag_resolution.Together`.

    `is_known` returns whether the cluster knows an image for a request's tag.
    """

    def __init__(
        self,
        upstream: Source,
        claims: Claims,
        rng: random.Random,
        is_known: Callable[[Request], bool] = lambda _: False,
    ) -> None:
        self._is_known = is_known
        self._upstream = upstream
        self._claims = claims
        self._rng = rng

    async def meaning(self, request: Request, age_max_s: float, invalidated_at: int) -> Meaning:
        """The registry's answer to this node or to another one. Raises `SourceError`."""
        loop = asyncio.get_running_loop()
        name = _name(request, invalidated_at)
        begun_at, is_known = loop.time(), self._is_known(request)
        hold_s = KNOWN_HOLD_S if is_known else TIMING.hold_s
        while (waited_s := loop.time() - begun_at) < hold_s:
            # The claim omits `known`: after a refusal, clients with credentials would lead one after the other.
            claim = Claim(Scope.ZONE, name, waited_s=waited_s, age_max_s=age_max_s)
            try:
                async with asyncio.timeout_at(begun_at + hold_s):
                    verdict = await self._claims.claim(claim)
            except TimeoutError:
                break
            match verdict:
                case Given(small) if small.age_s <= age_max_s:
                    if meaning := _read(small):
                        return meaning
                    break
                case Lead(escape=False):
                    try:
                        return Meaning(await self._lead(request, name))
                    except UnavailableError as error:
                        patience_s = PATIENCE_S if isinstance(error, OverQuotaError) else TIMING.out_of_order_s
                        if not error.retry_s or loop.time() - begun_at + error.retry_s >= patience_s:
                            raise
                        rest_s = error.retry_s
                case Follow():
                    rest_s = pause_s(waited_s, self._rng)
                case Wait(seconds):
                    rest_s = min(seconds, hold_s) * self._rng.uniform(0.9, 1.1)
                case Closed(rest_s, registry) if registry or not is_known:
                    if waited_s + rest_s >= (PATIENCE_S if registry else TIMING.out_of_order_s):
                        failure = OverQuotaError if registry else UnavailableError
                        why = "limits the request rate (toomanyrequests)" if registry else "has failed"
                        raise failure(f"{request.repository.registry} {why}, and is not asked again for {rest_s:.0f} s")
                case _:
                    break
            await asyncio.sleep(rest_s)
        return Meaning(await self._upstream.resolve(request))

    async def _lead(self, request: Request, name: str) -> Descriptor:
        lease = self._claims.hold(Scope.ZONE, name, 0)
        try:
            descriptor = await self._upstream.resolve(request)
        except RefusedError:
            lease.end(End.REFUSED)
            raise
        except UnavailableError as error:
            lease.end(End.CLOSED, retry_s=error.retry_s, registry=isinstance(error, OverQuotaError))
            raise
        except BaseException:
            lease.end(End.LOST)
            raise
        lease.end(End.DONE, Small(descriptor.media_type, _write(descriptor)))
        return descriptor


def _name(request: Request, invalidated_at: int) -> str:
    """The lease's name. It includes the accepted media types, because they can select another manifest."""
    accept = blake2b(request.accept.encode(), digest_size=8).hexdigest()
    who = "anybody" if request.authorization is None else "somebody"
    return f"{request.repository}:{request.reference} {accept} {who} {invalidated_at}"


def _write(descriptor: Descriptor) -> bytes:
    return orjson.dumps([str(descriptor.digest), descriptor.size])


def _read(small: Small) -> Meaning | None:
    """None if the member sent something invalid."""
    try:
        digest, size = orjson.loads(small.data)
        if not (size is None or type(size) is int):
            return None
        return Meaning(Descriptor(small.media_type, Digest.parse(digest), size), small.age_s)
    except (ValueError, TypeError, AttributeError, InvalidDigestError):
        return None
