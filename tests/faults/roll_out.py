"""Runs rollouts on rate-limited agents in this process. In any order of arrival, every node must get the right bytes.

python -m tests.faults.roll_out CASE
"""

import asyncio
import json
import random
import sys
import tempfile
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import trustme
import uvloop

from mirror.core.content.gaps import PieceMap
from mirror.core.content.piece_state import Pieces
from mirror.p2p.cluster.rendezvous import LiveMember, Roster
from mirror.p2p.coordination.messages import Lead
from mirror.p2p.peers.upload_slots import CHAIN_MAX
from mirror.p2p.pieces.messages import OBJECTS_MAX
from mirror.p2p.transfers.single_flight import Transfers
from tests.faults.scene import HOST, NAME, SOON_S, Agent, Registry, Scene, ask, start_agent

SIZE = 15_000_000
BYTES_S = "6000000"
SPREAD_S = 0.5
REGISTRY_PAUSE_S = 0.1
RESTART_PAUSE_S = 0.6
"""Slows the registry so that the rollout is still running when an agent has restarted, even on a busy machine."""


@contextmanager
def small_pieces(chain_max: int = 0):
    """Use pieces for blobs as small as a test's, in zones of more than `chain_max` nodes."""
    with (
        patch("mirror.p2p.transfers.single_flight.PIECES_FROM_BYTES", 1_000_000),
        patch("mirror.core.content.piece_state.PIECE_BYTES_MIN", 256 * 1024),
        patch("mirror.p2p.pieces.uploader.STREAMS_MAX", 2),
        patch("mirror.p2p.peers.upload_slots.CHAIN_MAX", chain_max),
        patch("mirror.app.lifecycle.Watchdog"),
    ):
        yield


@asynccontextmanager
async def roll_out(downloaders: int, old: int = 0, chain_max: int = 0, *, tls: bool = False):
    """Run one agent with a layout store and `downloaders` agents with containerd stores, all with a low upload rate.

    The first `old` downloaders have pieces turned off.
    """
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="skvaller-roll-out-")))
        stack.enter_context(small_pieces(chain_max))
        registry = Registry()
        server = await asyncio.start_server(registry.serve, HOST, 0, limit=1 << 20)
        stack.callback(server.close)
        registry.port = server.sockets[0].getsockname()[1]
        agents, files = [], tls_settings(directory) if tls else {}
        for number in range(1 + downloaders):
            place = directory / f"node-{number}"
            content = {"containerd_socket": str(place / "none.sock"), "containerd_content_dir": str(place)}
            store = {"store": "containerd", **content} if number else {"layout_dir": str(place)}
            store["pieces"] = "no" if 0 < number <= old else "yes"
            store |= files
            seed = agents[0] if agents else None
            agents.append(await start_agent(place.name, place, registry, seed, number, upload_rate=BYTES_S, **store))
            stack.push_async_callback(agents[-1].stop)
        yield Scene(registry, agents[0], agents[1]), agents


def tls_settings(directory: Path) -> dict[str, str]:
    """Create one certificate for all agents, and return the settings that use it."""
    authority = trustme.CA()
    issued = authority.issue_cert("peer")
    pems = {"certificate": issued.cert_chain_pems[0], "key": issued.private_key_pem, "authority": authority.cert_pem}
    for name, pem in pems.items():
        (directory / name).touch(0o600)
        pem.write_to_path(directory / name)
    return {f"peer_{name}": str(directory / name) for name in pems}


def in_pieces():
    """Return a list, and a patch that adds to it the piece map of each download that switches to pieces."""
    wanted = []
    want = PieceMap.want

    def recording(gaps):
        wanted.append(gaps)
        want(gaps)

    return wanted, patch.object(PieceMap, "want", recording)


async def together(*, held: bool, spread_s: float = 0.0, old: int = 0, tls: bool = False) -> None:
    """All nodes pull a layer, `spread_s` apart. With `held`, one node already has it."""
    wanted, recording = in_pieces()
    async with roll_out(4 + old, old, tls=tls) as (here, agents):
        path = here.put(SIZE)
        image = here.registry.put_image(path)
        if held:
            await here.place(here.keeper, path)
        here.registry.asked.clear()
        for agent in agents:
            await here.pull(agent, image)
        here.registry.pause_s = REGISTRY_PAUSE_S

        async def pull(number, agent):
            while old and number and not (held or here.gets(path)):
                await asyncio.sleep(0.01)  # a node without pieces serves none, so it must not be the leader
            await asyncio.sleep(spread_s * number)
            await here.pull(agent, path, alone=True)

        with recording:
            await asyncio.gather(*(pull(number, agent) for number, agent in enumerate(agents[held:])))
        assert wanted, "no node took pieces"
        assert len(here.gets(path)) <= 1, here.gets(path)


async def missed_before() -> None:
    """A holder that recently lacked the object is still used when the only reader restarts the download for other
    nodes.
    """
    relay = Transfers._relay

    def missed(transfers, request, source, content, file):
        request.missed.add(content.holder)
        return relay(transfers, request, source, content, file)

    with patch.object(Transfers, "_relay", missed):
        await chained(old=0)


async def led_by_older() -> None:
    """The leader has pieces turned off. The nodes that receive its stream serve pieces of it to the others."""
    wanted, recording = in_pieces()
    async with roll_out(7, old=1) as (here, agents):
        path = here.put(SIZE)
        image = here.registry.put_image(path)
        for agent in agents:
            await here.pull(agent, image)
        here.registry.pause_s = REGISTRY_PAUSE_S
        older, begun = agents.pop(1), asyncio.Event()
        leading = asyncio.create_task(ask(older.port, path, begun=begun.set))
        await begun.wait()
        with recording:
            await asyncio.gather(*(here.pull(agent, path, alone=True) for agent in agents))
        assert (await leading).body == here.registry.objects[path]
        assert any(gaps.givers for gaps in wanted), "no node took pieces"
        assert len(here.gets(path)) == 1, here.gets(path)


async def chained(*, old: int) -> None:
    """One node reads a layer alone until other nodes want it too. The holder must not send it twice."""
    async with roll_out(3, old, CHAIN_MAX) as (here, agents):
        path = here.put(SIZE)
        image = here.registry.put_image(path)
        await here.place(here.keeper, path)
        for agent in agents:
            await here.pull(agent, image)
        begun = asyncio.Event()
        first = asyncio.create_task(ask(agents[1].port, path, begun=begun.set))
        await begun.wait()
        await asyncio.gather(*(here.pull(agent, path, alone=True) for agent in agents[2:]))
        assert (await first).body == here.registry.objects[path]
        assert not here.gets(path)
        sent = await here.keeper.metric('skvaller_content_bytes_total{face="peer"')
        assert SIZE <= sent < 1.9 * SIZE, sent / SIZE


async def led_twice(*, chain_max: int) -> None:
    """A second node is told to lead, as by a coordinator that does not know the first leader. It soon follows
    instead.
    """
    async with roll_out(2, chain_max=chain_max) as (here, agents):
        path, begun = here.put(SIZE), asyncio.Event()
        for agent in agents:
            await here.pull(agent, here.registry.put_image(path))
        here.registry.pause_s = 3 * REGISTRY_PAUSE_S
        first = asyncio.create_task(ask(agents[1].port, path, begun=begun.set))
        await begun.wait()
        with patch("mirror.p2p.coordination.leases._behind", return_value=Lead()):
            second = asyncio.create_task(here.pull(agents[2], path, alone=True))
            async with asyncio.timeout(SOON_S):
                while len(here.gets(path)) < 2:
                    await asyncio.sleep(0.01)
        await second
        assert (await first).body == here.registry.objects[path]
        fetched = sum([await agent.metric("skvaller_upstream_bytes_total") for agent in agents])
        assert SIZE < fetched < 1.5 * SIZE, fetched / SIZE


async def many_layers() -> None:
    """More layers download at once than one piece request can list. None of them waits for another to complete."""
    async with roll_out(downloaders=1) as (here, (keeper, downloader)):
        paths = [here.put(SIZE * 3 // 5) for _ in range(OBJECTS_MAX + 1)]
        for path in paths:
            await here.place(keeper, path)
            await here.pull(downloader, here.registry.put_image(path))
        with (
            patch.object(PieceMap, "wanted", True),
            patch.object(Pieces, "add", autospec=True, side_effect=Pieces.add) as add,
        ):
            await asyncio.gather(*(here.pull(downloader, path, alone=True) for path in paths))
        first_half = Counter(call.args[0] for call in add.call_args_list[: add.call_count // 2])
        assert len(first_half) == len(paths)
        assert min(first_half.values()) >= max(first_half.values()) / 4, first_half.values()


async def restless() -> None:
    """Clients disconnect in the middle, and then request the rest."""
    rng = random.Random(7)
    async with roll_out(downloaders=4) as (here, agents):
        path = here.put(SIZE)
        image = here.registry.put_image(path)
        await here.place(here.keeper, path)
        for agent in agents:
            await here.pull(agent, image)

        async def pull(agent):
            stops = sorted(rng.sample(range(SIZE), 2))
            for start, stop in zip([0, *stops], [*stops, SIZE], strict=True):
                await here.pull(agent, path, stop, start)

        await asyncio.gather(*(pull(agent) for agent in agents[1:]))


async def orphaned(*, crash_s: float, comes_back: bool = False) -> None:
    """The leader, which is also the coordinator, crashes early. One other node takes over, and only it asks the
    registry.

    With `comes_back`, the crashed node requests the object again just after the others have agreed on a new leader.
    """
    async with roll_out(downloaders=4) as (here, agents), AsyncExitStack() as stack:
        leader, process = await stack.enter_async_context(doomed(here, agents))
        places = [LiveMember(agent.name, "") for agent in (*agents, leader)]
        path = here.put(SIZE)
        while Roster(places[0], places[1:]).in_cluster(f"{NAME} {path[6:]}".encode())[0] != leader.name:
            path = here.put(SIZE)
        image = here.registry.put_image(path)
        for agent in (*agents, leader):
            await here.pull(agent, image)
        here.registry.pause_s = REGISTRY_PAUSE_S
        leading = asyncio.create_task(ask(leader.port, path))
        async with asyncio.timeout(SOON_S):
            while not here.gets(path):
                await asyncio.sleep(0.01)
        pulls = [asyncio.create_task(here.pull(agent, path, alone=True)) for agent in agents]
        await asyncio.sleep(crash_s)
        process.kill()
        assert not (await leading).complete
        if comes_back:
            here.registry.pause_s = RESTART_PAUSE_S
            leader, _ = await stack.enter_async_context(doomed(here, agents))
            assert (await ask(leader.port, path, read_bytes=1)).status == 200
            here.registry.pause_s = REGISTRY_PAUSE_S
            pulls.append(asyncio.create_task(here.pull(leader, path, alone=True)))
        await asyncio.gather(*pulls)
        assert len(here.gets(path)) == 2, here.gets(path)


@asynccontextmanager
async def doomed(here: Scene, agents: list[Agent]):
    """Run one more agent in its own process, so that it can be killed."""
    arguments = {"directory": str(agents[0].directory.parent / "doomed"), "registry": here.registry.port}
    arguments |= {"seed": agents[0].router, "members": len(agents)}
    command = "setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "tests.faults.roll_out", json.dumps(arguments)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    try:
        port = int(await process.stdout.readline())
        async with asyncio.timeout(SOON_S):
            while not all([await agent.knows(len(agents)) for agent in agents]):
                await asyncio.sleep(0.05)
        yield Agent("doomed", port, 0, 0, Path(arguments["directory"])), process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def run_doomed(directory: str, registry: int, seed: int, members: int) -> None:
    """Run the agent that `doomed` starts, and print its client port."""
    place = Path(directory)
    with small_pieces():
        agent = await start_agent(
            place.name,
            place,
            Registry(port=registry),
            Agent("", 0, seed, 0, place),
            members,
            upload_rate=BYTES_S,
            layout_dir=directory,
        )
        print(agent.port, flush=True)
        await agent.running


CASES = {
    "one node has it, all at once": partial(together, held=True),
    "one node has it, one after the other": partial(together, held=True, spread_s=SPREAD_S),
    "nobody has it, all at once": partial(together, held=False),
    "nobody has it, one after the other": partial(together, held=False, spread_s=SPREAD_S),
    "one node has it, and two know no pieces": partial(together, held=True, old=2),
    "nobody has it, and two know no pieces": partial(together, held=False, old=2),
    "nobody has it, and nodes have a CA": partial(together, held=False, tls=True),
    "the node that leads knows no pieces": led_by_older,
    "others join the only reader": partial(chained, old=0),
    "others join the only reader, and none knows pieces": partial(chained, old=3),
    "others join the only reader, whose holder had nothing at first": missed_before,
    "two nodes lead": partial(led_twice, chain_max=0),
    "two nodes of a small zone lead": partial(led_twice, chain_max=CHAIN_MAX),
    "many layers at a time": many_layers,
    "clients hang up and come again": restless,
    "the node that leads crashes before it gave anything": partial(orphaned, crash_s=0.0),
    "the node that leads crashes and comes back": partial(orphaned, crash_s=0.8, comes_back=True),
}

if __name__ == "__main__":
    uvloop.run(CASES[sys.argv[1]]() if sys.argv[1] in CASES else run_doomed(**json.loads(sys.argv[1])))
