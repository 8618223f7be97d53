"""Fails system calls one at a time while blobs are pulled, and reports what went wrong.

Each way of pulling first runs without a fault, which shows the call sites that it reaches. Then each error of each site
is injected in `TRIES` ways of pulling that the seed selects, at the first call or a later one.
"""

import ast
import asyncio
import gc
import os
import random
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import uvloop

from tests.faults.injection import ERRORS, PRODUCT, Fault, Injection, Site
from tests.faults.pulls import WAYS, Way
from tests.faults.scene import Scene, open_files, scene

TRIES = 2
PULL_S = 25.0
SETTLE_S = 10.0
PACKAGES = (
    "core/content",
    "core/http_client",
    "core/http_server",
    "p2p/peers",
    "p2p/pieces",
    "p2p/transfers",
    "pull/oci_api",
    "stores",
)
"""The packages of `mirror` through which bytes pass."""


@dataclass
class Outcome:
    """The result of a run. `left` lists the files and tasks that were still open after everything had stopped."""

    faults: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    reached: set[Site] = field(default_factory=set)
    failures: list[str] = field(default_factory=list)
    detours: int = 0
    left: list[str] = field(default_factory=list)
    seconds: float = 0.0


def run(seed: int, ways: Sequence[Way] = WAYS, site: str = "", tries: int = TRIES) -> Outcome:
    """Run the suite. Only call sites whose name contains `site` get faults."""
    return uvloop.run(_run(seed, ways, site, tries))


@contextmanager
def small_scale() -> Iterator[None]:
    """Patch the limits so that two nodes exchange pieces of small blobs, and no wait is long."""
    with (
        patch("mirror.p2p.transfers.transfer.LINGER_S", 0.05),
        patch("mirror.p2p.transfers.single_flight.PIECES_FROM_BYTES", 1_000_000),
        patch("mirror.core.content.piece_state.PIECE_BYTES_MIN", 512 * 1024),
        patch("mirror.p2p.peers.upload_slots.CHAIN_MAX", 0),
        patch("mirror.upstream.error_responses.RETRY_S", 0.0),
        patch("mirror.p2p.coordination.claims.YOUNG_S", 0.0),
        patch("mirror.app.lifecycle.Watchdog"),  # other tests may hold this process up for seconds
    ):
        yield


async def _run(seed: int, ways: Sequence[Way], site: str, tries: int) -> Outcome:
    outcome = Outcome()
    before, began = Counter([*open_files(), os.devnull]), time.monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="skvaller-faults-") as directory,
        small_scale(),
        Injection() as injection,
    ):
        async with scene(Path(directory)) as here:
            trial = Trial(here, injection, outcome)
            for way, fault in await trial.plan(random.Random(seed), ways, site, tries):
                await trial.pull(way, fault)
                outcome.faults += fault.happened
                outcome.errors[fault.site.call] += fault.happened
            outcome.detours = here.detours
    gc.collect()
    outcome.left = await gone(before, here.registry.connections)  # the registry learns of a close some time after it
    outcome.left += map(repr, asyncio.all_tasks() - {asyncio.current_task()})
    outcome.seconds = time.monotonic() - began
    return outcome


class Trial:
    """Runs pulls one after another, each with one fault."""

    def __init__(self, here: Scene, injection: Injection, outcome: Outcome) -> None:
        self._here = here
        self._injection = injection
        self._outcome = outcome

    async def plan(self, rng: random.Random, ways: Sequence[Way], site: str, tries: int) -> list[tuple[Way, Fault]]:
        """Find the call sites that each way of pulling reaches, and choose the faults to inject."""
        reaching: dict[Site, list[tuple[Way, int]]] = defaultdict(list)
        for way in ways:
            for each, count in (await self.pull(way, None)).items():
                reaching[each].append((way, count))
                self._outcome.reached.add(each)
        plan = []
        for each in sorted(reaching):
            if not each.file.startswith((*PACKAGES, "upstream")):
                continue  # unrelated work that the agent does at the same time
            for error in ERRORS[each.call] if site in str(each) else ():
                drawn = rng.sample(reaching[each], min(tries, len(reaching[each])))
                plan += [
                    (way, Fault(each, error, rng.randint(1, count) if turn else 1))
                    for turn, (way, count) in enumerate(drawn)
                ]
        return plan

    async def pull(self, way: Way, fault: Fault | None) -> Counter[Site]:
        """Pull a blob with a fault, and again without. Return the sites that the first pull reached."""
        here, agent = self._here, getattr(self._here, way.subject)
        path = here.put(way.size)
        await way.prepare(here, path)
        before = Counter(open_files())
        self._injection.reached.clear()
        if fault is not None:
            self._injection.arm(fault)
        try:
            async with asyncio.timeout(PULL_S):
                await way.pull(here, agent, path)
            reached = self._injection.reached.copy()
            self._injection.disarm()
            async with asyncio.timeout(PULL_S):
                await here.pull(agent, path, alone=True)
            if left := await gone(before):
                raise AssertionError(f"still open after the pull: {left}")
        except Exception as error:  # noqa: BLE001 (failures are reported at the end)
            self._injection.disarm()
            assert not agent.running.done(), f"the agent ended: {agent.running}"
            self._outcome.failures.append(f"{way.name}; {fault}: {type(error).__name__} {error}")
            return Counter()
        return reached


async def gone(before: Counter[str], held: Callable[[], Collection[object]] = tuple) -> list[str]:
    """Return the files that were opened since `before` and the objects still `held`, after time to close them."""
    left: list[str] = []
    until = time.monotonic() + SETTLE_S
    while time.monotonic() < until:
        left = [*(Counter(open_files()) - before).elements(), *map(repr, held())]
        if not left:
            break
        await asyncio.sleep(0.01)
    return left


NOT_IN_A_PULL = frozenset(
    [
        ("socket", "core/http_server/listener.py"),  # created at startup
        ("socket", "core/http_server/watchdog.py"),  # created at shutdown
        ("socket", "core/http_server/zero_copy.py"),  # wraps an existing descriptor
        ("fstat", "core/http_server/zero_copy.py"),  # for apps that do not say how much of a file they send
        ("stat", "stores/blob_files.py"),  # when a store is listed
        ("stat", "stores/layout_files.py"),  # at the start
    ]
)


def call_sites() -> set[Site]:
    """Return every system call that a pull can make in the packages of the data path."""
    found = set()
    for package in PACKAGES:
        assert Path(PRODUCT, package).is_dir(), f"{package} has moved"
        for path in Path(PRODUCT, package).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.Call) and (call := _call(node)) in ERRORS:
                    file = str(path.relative_to(PRODUCT))
                    if (call, file) not in NOT_IN_A_PULL:
                        found.add(Site(call, file, node.lineno))
    return found


def _call(node: ast.Call) -> str:
    match node.func:
        case ast.Attribute(ast.Name("os" | "fcntl"), name):
            return name
        case ast.Attribute(ast.Name("socket"), "socket"):
            return "socket"
        case ast.Attribute(_, "recv" | "recv_into" as name):
            return name
    return ""
