"""Whether this node and the others reach each other: what `skvaller doctor` asks the agent.

    GET /-/api/reach          some members: their ports as seen from here, and this node's as seen from there
    GET /-/reach?name=node-b  on the port for peers: the ports of a member as seen by the one who answers

The agent looks, and not the doctor's own process: it is a member, so the others do not count a stranger.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import asdict, dataclass, replace
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

import orjson

from gossip import Knock
from mirror.admin.api.routes import QuestionError
from mirror.core.errors import UnavailableError
from mirror.p2p.cluster.index import PEER_PORT
from mirror.p2p.discovery.join_diagnosis import seed_places
from mirror.p2p.peers.sample import APART_HEADER

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from starlette.datastructures import QueryParams

    from gossip import Member, Node
    from mirror.p2p.cluster.members import Holder, Index
    from mirror.p2p.peers.source import Peers

MEMBERS_TRIED_MAX: Final = 16
"""Of more, this many are taken at random."""
TRY_S: Final = 2.0
"""For each port. A node that asks for the result waits longer (`mirror.p2p.peers.health.Timing.first_bytes_s`)."""
STEP_S: Final = 0.5
"""For each answer by which the size of the largest packet is found."""
PACKET_S: Final = 1.0
"""For an answer larger than any packet."""
LARGE_BYTES: Final = 48 * 1024
LARGE_S: Final = 1.5
"""For this much: 32 kB/s."""
PACKET_BYTES_MAX: Final = 9000
PACKET_BYTES_STEP: Final = 32
TCP_IP_BYTES: Final = 52
HEADERS_BYTES: Final = TCP_IP_BYTES + 19
"""What IP, TCP and the first and last line of an answer's head add to its headers and body."""
REFUSED: Final = "it does not accept this node as a member"


@dataclass(frozen=True, slots=True)
class Port:
    """A port of the member `name`, and why it cannot be used ("": it can). `use` is one of peer, publish, router."""

    name: str
    address: str
    port: int
    use: str
    error: str = ""


@dataclass(slots=True)
class Sight:
    """A member as seen from another: its ports, by how much its clock is ahead, and whether large answers are lost, or
    come at less than 32 kB/s."""

    ports: tuple[Port, ...] = ()
    clock_offset_s: float | None = None
    loses_large: bool = False
    slow: bool = False


class Reach:
    """Looks at members, and lets them look at this node."""

    def __init__(self, node: Node, index: Index, peers: Peers, seeds: Sequence[str]) -> None:
        self._node = node
        self._index = index
        self._peers = peers
        self._seeds = seeds

    async def answer(self, _: QueryParams) -> object:
        """From here and back; `packet_bytes` has the largest packets that come from a member, where larger ones are
        lost."""
        members = self._node.members()
        me = self._node.me
        places = [] if members else await seed_places(self._seeds, (me.address, me.router_port))
        members = random.Random().sample(members, min(len(members), MEMBERS_TRIED_MAX))  # noqa: S311 (any will do)
        # One after the other: a link that carries little would be full of samples, and ports seem closed.
        sights, seeds = await asyncio.gather(
            asyncio.gather(*map(self._look, members)),
            asyncio.gather(*(self._try_seed(*place) for place in places)),
        )
        backs = await asyncio.gather(*map(self._look_back, members))
        losing = [member for member, sight in zip(members, sights, strict=True) if sight.loses_large]
        sizes = await asyncio.gather(*map(self._packet_bytes, losing))
        return {
            "ports": [asdict(port) for sight in sights for port in sight.ports],
            "ports_here": [port for back in backs for port in back.get("ports", ())],
            "packet_bytes": {member.name: size for member, size in zip(losing, sizes, strict=True)},
            "loses_large_from_here": [
                member.name for member, back in zip(members, backs, strict=True) if back.get("loses_large")
            ],
            "slow": [member.name for member, sight in zip(members, sights, strict=True) if sight.slow],
            "slow_from_here": [member.name for member, back in zip(members, backs, strict=True) if back.get("slow")],
            "clock_offsets_s": {
                member.name: sight.clock_offset_s
                for member, sight in zip(members, sights, strict=True)
                if sight.clock_offset_s is not None
            },
            "seeds": [asdict(seed) for seed in seeds],
        }

    async def answer_peer(self, query: QueryParams) -> object:
        """How this node sees the member that the query names."""
        member = self._node.member(query.get("name", ""))
        if member is None:
            raise QuestionError(404, "name: unknown member")
        return asdict(await self._look(member))

    async def _look(self, member: Member) -> Sight:
        sight = Sight()
        sight.ports = await asyncio.gather(
            self._try_peer_port(member, sight),
            self._knock(member.name, member.address, member.publish_port, "publish", member.server_key),
            self._knock(member.name, member.address, member.router_port, "router", member.server_key),
        )
        holder = self._index.member(member.name)
        if holder is not None and not sight.ports[0].error:
            sight.loses_large = isinstance(await self._sample(holder, PACKET_BYTES_MAX, PACKET_S), str)
            if not sight.loses_large:
                sight.slow = isinstance(await self._sample(holder, LARGE_BYTES, LARGE_S), str)
        return sight

    async def _look_back(self, member: Member) -> Mapping[str, Any]:
        """What a member says of this node; nothing when it cannot be asked, or does not know the question."""
        holder = self._index.member(member.name)
        if holder is None:
            return {}
        try:
            path = f"/-/reach?name={quote(self._node.me.name)}"
            told = orjson.loads(await self._peers.ask_part(holder, path, anyway=True))
            return {**told, "ports": [asdict(Port(**port | {"name": member.name})) for port in told["ports"]]}
        except (UnavailableError, ValueError, TypeError, LookupError):
            return {}

    async def _try_peer_port(self, member: Member, sight: Sight) -> Port:
        port = Port(member.name, member.address, int(member.attributes.get(PEER_PORT, 0)), "peer")
        holder = self._index.member(member.name)
        if holder is None:
            return port
        small = await self._sample(holder, 1, TRY_S)
        if isinstance(small, str):
            return replace(port, error=small)
        if date := small.get("Date"):
            sight.clock_offset_s = parsedate_to_datetime(date).timestamp() - time.time()
        return port

    async def _sample(self, holder: Holder, size: int, within_s: float) -> Mapping[str, str] | str:
        """The headers of an answer with so many bytes, or why it did not come."""
        try:
            async with asyncio.timeout(within_s):
                return await self._peers.fetch_sample(holder, size)
        except TimeoutError:
            return f"no answer within {within_s:g} s"
        except UnavailableError as error:
            return f"no answer: {error}"

    async def _packet_bytes(self, member: Member) -> int:
        """The size of the largest packets that come from a member, about."""
        holder = self._index.member(member.name)
        arrives, lost, packet = 0, PACKET_BYTES_MAX, 0
        while holder is not None and lost - arrives > PACKET_BYTES_STEP:
            size = (arrives + lost) // 2
            answer = await self._sample(holder, size, STEP_S)
            if isinstance(answer, str):
                lost = size
            else:
                arrives = size
                head = sum(len(f"{name}: {value}\r\n") for name, value in answer.items())
                packet = size + (TCP_IP_BYTES if APART_HEADER in answer else head + HEADERS_BYTES)
        return packet

    async def _try_seed(self, host: str, port: int) -> Port:
        seed = await self._knock("seed", host, port, "router")
        # Whose secret is another one can be reached nonetheless.
        return replace(seed, error="") if seed.error == REFUSED else seed

    async def _knock(self, name: str, address: str, port: int, use: str, server_key: bytes = b"") -> Port:
        publishes = use == "publish"
        found = await self._node.knock(address, port, publishes=publishes, server_key=server_key, timeout_s=TRY_S)
        errors = {Knock.LET_IN: "", Knock.REFUSED: REFUSED, Knock.UNANSWERED: f"no answer within {TRY_S:g} s"}
        return Port(name, address, port, use, errors[found])
