"""Prefetching, as it is seen and begun on the client face.

    GET  /-/prefetch                             what nodes fetch ahead, and how far they are; also /-/api/prefetch
         ?here                                   of this node alone; `joined`: a new one has what it is to have first
         ?rollouts                               what this agent was asked to have nodes fetch, and how far they are
    POST /-/prefetch?images=nginx:1.27,redis:7   have all nodes fetch these images
         &nodes=a,b | zone=eu-1                  only these nodes, or those of a zone
         &parallelism=10%                        so many at a time: a number, or a part of them
         &timeout_s=900                          after which a node is late

Where the cluster has a secret, POST takes a proof of it (`mirror.admin.api.command_auth`): a process of the machine
alone may neither fill the disks of all nodes nor give their pods private images.

What other nodes do they are asked while somebody looks: `RENEWED_MAX` of them at a time, those first whose answer is
the oldest.
"""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import asdict
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from starlette.routing import Route

from gossip import UnansweredError
from mirror.admin.api.caller import read_caller
from mirror.admin.api.control import careful
from mirror.admin.api.routes import as_json
from mirror.core.oci import image_name
from mirror.p2p.cluster.images_in_use import PLATFORM
from mirror.p2p.cluster.index import JOBS
from mirror.prefetch.cluster_wide import Rollout
from mirror.prefetch.jobs import WISHES_MAX
from mirror.prefetch.messages import Report, nothing_pushed, read_reports, write_question

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from starlette.datastructures import QueryParams
    from starlette.requests import Request
    from starlette.responses import Response

    from gossip import Member, Node
    from mirror.prefetch.cluster_wide import Rollouts
    from mirror.prefetch.jobs import Wishes
    from mirror.prefetch.messages import PushedDigest

TIMEOUT_S: Final = 900.0
TIMEOUT_S_MAX: Final = 24 * 3600.0
RENEWED_MAX: Final = 64
ANSWER_S_MAX: Final = 1.0
TURN_S: Final = 1.0
"""Who looks sooner gets the last answer."""

log = logging.getLogger("mirror.prefetch")


class Prefetching:
    """Shows the `wishes` of this node, those of others, and the `rollouts` that this agent leads.

    `joined` tells whether a new node has what it is to have before it takes pods.
    """

    def __init__(
        self,
        node: Node,
        wishes: Wishes,
        rollouts: Rollouts,
        joined: Callable[[], bool],
        pushed: PushedDigest = nothing_pushed,
    ) -> None:
        self._pushed = pushed
        self._node = node
        self._wishes = wishes
        self._rollouts = rollouts
        self._joined = joined
        self._turn = asyncio.Lock()
        self._next_at = float("-inf")
        self._told: dict[str, list[Report]] = {}
        """By member, the one that was asked longest ago first."""

    async def answer(self, query: QueryParams) -> object:
        """All of it: `here`, the other `nodes` that fetch or fetched something, and `rollouts`."""
        if "rollouts" in query:
            return {"rollouts": self._rollouts.view()}
        here = {"joined": self._joined(), "here": _shown([Report.of(each) for each in self._wishes.all()])}
        if "here" in query:
            return here
        async with self._turn:
            clock = asyncio.get_running_loop().time
            if clock() >= self._next_at:
                await self._look()
                self._next_at = clock() + TURN_S
        return here | {
            "nodes": [{"name": name, "images": _shown(told)} for name, told in sorted(self._told.items()) if told],
            "rollouts": self._rollouts.view(),
        }

    async def _look(self) -> None:
        members = {member.name for member in self._node.members() if PLATFORM in member.attributes}
        self._told = {name: told for name, told in self._told.items() if name in members}
        names = [*sorted(members - self._told.keys()), *self._told]
        await asyncio.gather(*(self._ask(name) for name in islice(names, RENEWED_MAX)))

    async def _ask(self, name: str) -> None:
        before = self._told.pop(name, [])
        try:
            answer = await self._node.ask(name, write_question([], wish=False), ANSWER_S_MAX)
            self._told[name] = read_reports(answer)
        except (UnansweredError, ValueError):
            self._told[name] = before  # who does not answer now may only be busy

    def start(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Begin what a query says. Raises ValueError, which says what is wrong."""
        images = read_images(query)
        if not 0 < len(images) <= WISHES_MAX:
            raise ValueError(f"name 1 to {WISHES_MAX} images, separated by commas")
        members = choose([self._node.me, *self._node.members()], query.get("nodes", ""), query.get("zone"))
        rollout = Rollout(
            self._node.ask,
            images,
            members,
            at_once=read_parallelism(query.get("parallelism", "100%"), len(members)),
            timeout_s=_read_timeout(query.get("timeout_s")),
            pushed=self._pushed,
        )
        self._rollouts.start(rollout)
        return rollout.view()


def read_images(query: Mapping[str, str]) -> list[str]:
    """The full names of the images in a command. Raises ValueError."""
    return list(dict.fromkeys(map(image_name, filter(None, query.get("images", "").split(",")))))


def choose(members: Sequence[Member], names: str, zone: str | None) -> list[Member]:
    """The members of these names, or of a zone, or all. Raises ValueError when one is not there."""
    members = [each for each in members if JOBS not in each.attributes]  # a job agent has no runtime
    if zone is not None:
        chosen = [member for member in members if member.zone == zone]
        if not chosen:
            raise ValueError(f"there is no node in zone {zone!r}")
        return chosen
    wanted = set(filter(None, names.split(","))) - {"all"}
    if missing := sorted(wanted - {member.name for member in members}):
        raise ValueError(f"there is no node {missing[0]!r} in the cluster")
    return [member for member in members if member.name in wanted or not wanted]


def read_parallelism(text: str, nodes: int) -> int:
    """How many of the nodes work at a time: `8`, or `10%`, which is at least one."""
    number = text.removesuffix("%")
    if not (number.isascii() and number.isdecimal() and len(number) < 6 and int(number)):
        raise ValueError("parallelism: a number of nodes, or a percentage such as 10%")
    return math.ceil(nodes * min(int(number), 100) / 100) if text.endswith("%") else int(number)


def _read_timeout(text: str | None) -> float:
    try:
        seconds = TIMEOUT_S if text is None else float(text)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds <= TIMEOUT_S_MAX:
        raise ValueError(f"timeout_s: seconds, up to {TIMEOUT_S_MAX:.0f}")
    return seconds


def _shown(reports: Sequence[Report]) -> list[dict[str, Any]]:
    return [asdict(each) | {"state": each.state.value} for each in reports]


def prefetch_routes(prefetching: Prefetching, may: Callable[[Request], bool]) -> list[Route]:
    """The routes to add to the client face; `may` says whether who asks can have nodes fetch something."""

    async def prefetch(request: Request) -> Response:
        if request.method != "POST":
            return as_json(await prefetching.answer(request.query_params))
        if not may(request):
            raise PermissionError("prefetching requires the cluster secret: pass --secret-file")
        started = prefetching.start(request.query_params)
        who = await asyncio.to_thread(read_caller, request)
        log.info("%s starts a prefetch of %s (nodes: %d)", who, ", ".join(started["images"]), len(started["nodes"]))
        return as_json(started)

    return [Route("/-/prefetch", careful("", prefetch), methods=["GET", "POST"])]
