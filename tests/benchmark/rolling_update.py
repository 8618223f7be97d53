"""A rolling update: how long each pod waits for its first work, with `prefetch_rollouts` and without.

    python -m tests.benchmark.rolling_update [--nodes N] [--runs N] [--images public|private ...] [--pause SECONDS]
                                             [--registry-mbit N] [--packages NAME ...] [--containerd NAME]

Real containerds and agents. Each node runs an old image. As for a DaemonSet, one node after the other removes that
container, pulls the new image through the CRI and runs it. The next node begins at once, as Kubernetes does by default.
The clock runs from the start of the pull until the container has imported its first packages. Baseline: the same agents
without the setting, so that later nodes get the image from a neighbor. The two take turns. The container's start is
shown apart from the pull, because it bounds the gain.

The new image is made of real files: this machine's Python with its libraries, and packages from PyPI. It shares no
layer with the old one, as after an update of the base image. It is built once and cached. `--packages numpy` makes a
small one.

All nodes share this machine's cores and unpack at the same time. That slows the first pod down, which it would not in a
cluster. Needs root and the lab's tools.
"""

import argparse
import asyncio
import hashlib
import itertools
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

from mirror.commands.demo.image_builder import build_image
from mirror.core.oci import Descriptor, Digest
from tests.benchmark.figures import figure
from tests.integration.agents import start_agents
from tests.lab import Image, Lab, Login
from tests.lab.api import pods_pb2 as cri
from tests.lab.cache import cached, run
from tests.lab.fetch_containerd import fetch, version
from tests.lab.images import HERE
from tests.lab.pods import create_container, pod, publish_pause
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tests.lab import Node

PACKAGES = ("numpy", "pandas", "scipy", "scikit-learn", "matplotlib", "pyarrow")
IMPORTED = 2
"""The number of packages that the container imports."""
PYTHON = Path(sys.executable).resolve()
LOGIN = Login("ann", "secret")
SOONER_MIN, MEDIAN_SOONER_MIN = 3, 8
"""The goals for how many times sooner the later pods start: in every run, and in the median run."""
START_S_MAX = 900.0
WAYS = {False: "baseline", True: "following"}


class Wait(NamedTuple):
    """A pod's waiting time. With following, `pull_s` is the rest of the staging. No prefetching can shorten
    `start_s`.
    """

    pull_s: float
    start_s: float


async def main(options: argparse.Namespace) -> None:
    image = await asyncio.to_thread(python_image, options.packages)
    link = f"{options.registry_mbit} Mbit/s" if options.registry_mbit else "no limit"
    print(f"{options.nodes} nodes with containerd {version()} on {os.cpu_count()} cores")
    print(f"a pause of {options.pause:g} s between pods; the registry has {link}")
    print(f"Python with {', '.join(options.packages)}: {image.size() / 1e6:.0f} MB compressed")
    for kind in options.images:
        first, later, most_copies = {False: [], True: []}, {False: [], True: []}, 0.0
        for number, follow in itertools.product(range(1, options.runs + 1), (False, True)):
            pods, copies = await update(options, image, LOGIN if kind == "private" else None, follow=follow)
            times = ", ".join(f"{each.pull_s:.1f} + {each.start_s:.1f}" for each in pods)
            print(f"{kind} image, run {number}, {WAYS[follow]}: pull + container start: {times} s", flush=True)
            first[follow].append(pods[0])
            later[follow].append(sorted(pods[1:], key=sum)[(len(pods) - 1) // 2])
            most_copies = max(most_copies, copies)
        for follow, way in WAYS.items():
            figure(f"{kind} image, {way}: first pod, median", median(map(sum, first[follow])), "s")
            figure(f"{kind} image, {way}: later pods, median", median(map(sum, later[follow])), "s")
            figure("  their pull, median", median(each.pull_s for each in later[follow]), "s")
            figure("  their container start, median", median(each.start_s for each in later[follow]), "s")
        pairs = list(zip(later[False], later[True], strict=True))
        sooner = [sum(without) / sum(with_it) for without, with_it in pairs]
        bounds = [sum(without) / with_it.start_s for without, with_it in pairs]
        figure(f"{kind} image: times sooner, worst run (goal {SOONER_MIN})", min(sooner), "")
        figure(f"{kind} image: times sooner, median (goal {MEDIAN_SOONER_MIN})", median(sooner), "")
        figure(f"{kind} image: times sooner if the pull took no time, median", median(bounds), "")
        figure(f"{kind} image: copies from the registry, at most", most_copies, "", 1.05)


async def update(
    options: argparse.Namespace, image: Image, login: Login | None, *, follow: bool
) -> tuple[list[Wait], float]:
    """Update a fresh cluster. Returns how long each pod waited, and the copies that left the registry."""
    auth = (login.username, login.password) if login else None
    async with Lab.open() as lab, AsyncExitStack() as stack:
        await publish_pause(await lab.add_registry(), lab.directory / "pause")
        registry = await lab.add_registry("apps.test", login)
        old, new = await registry.publish("team/app:1.0", [1000]), f"{registry.name}/team/app:1.1"
        await registry.push(image.layout, "app", "team/app:1.1")
        nodes, running = await lab.add_nodes(options.nodes), []
        for node in nodes:
            made = await stack.enter_async_context(pod(node, "app"))
            await node.pull(old.name, auth=auth)
            running.append((made, await create_container(node, made, old.name)))
        await start_agents(nodes, registry, extra=("--prefetch-rollouts", str(follow)))
        if options.registry_mbit:
            for node in nodes:
                await limit_registry(lab, node, options.registry_mbit)
        await asyncio.to_thread(os.sync)  # otherwise the first layer's fsync would also flush the setup's writes
        registry.forget()
        waits = []
        for node, (made, container) in zip(nodes, running, strict=True):
            await asyncio.sleep(options.pause if waits else 0)
            await call(node, "RemoveContainer", container)
            pull_s = await node.pull(new, auth=auth, timeout_s=START_S_MAX)
            pulled_at = time.monotonic()
            await first_work(node, made, new, options.packages[:IMPORTED])
            waits.append(Wait(pull_s, time.monotonic() - pulled_at))
        return waits, registry.bytes_sent() / image.size()


async def limit_registry(lab: Lab, node: Node, mbit: int) -> None:
    """Limit what comes to a node from the registry, but not what comes from its peers."""
    for command in (
        "qdisc add dev {} root handle 1: htb",
        "class add dev {} parent 1: classid 1:1 htb rate 10gbit",
        f"qdisc add dev {{}} parent 1:1 tbf rate {mbit}mbit burst 256kb latency 50ms",
        f"filter add dev {{}} protocol ip parent 1: u32 match ip src {lab.gateway}/32 flowid 1:1",
    ):
        await asyncio.to_thread(run, "tc", *command.format(node.link).split())


async def first_work(node: Node, made: cri.Pod, image: str, modules: Sequence[str]) -> None:
    """Start a container, and return when it has imported the modules."""
    script = f"import sys; sys.path.append('/packages'); import {', '.join(modules)}; print('is working')"
    container = cri.Container(
        metadata=cri.ContainerMetadata(name="new"),
        image=cri.Image(image=image),
        command=[str(PYTHON), "-c", script],
        log_path="new.log",
        linux=cri.LinuxContainer(),
    )
    request = cri.CreateContainerRequest(pod_sandbox_id=made.metadata.uid, config=container, sandbox_config=made)
    created = await node.cri("CreateContainer", request, cri.CreateContainerResponse, START_S_MAX, "RuntimeService")
    await call(node, "StartContainer", created.container_id)

    async def works() -> bool:
        log = (node.directory / "new.log").read_text()
        assert " stderr " not in log, log
        return "is working" in log

    await until(works, START_S_MAX)


async def call(node: Node, method: str, container: str) -> None:
    """Make a call that takes a container's ID, which is field 1 like a pod's."""
    await node.cri(method, cri.PodRequest(pod_sandbox_id=container), cri.Done, START_S_MAX, "RuntimeService")


def python_image(packages: Sequence[str]) -> Image:
    """The new image, with a layer of system libraries, one of Python, and one of the packages."""

    def build(work: Path) -> Path:
        run(sys.executable, "-m", "venv", work / "venv")
        pip = (work / "venv/bin/pip", "install", "--only-binary=:all:", "--no-compile")
        run(*pip, f"--target={work}/packages", *packages)
        stdlib = Path(sysconfig.get_path("stdlib"))
        shutil.copytree(stdlib, work / "stdlib", ignore=shutil.ignore_patterns("site-packages", "__pycache__"))
        # The image builder resets modification times. With ordinary bytecode each start would compile everything again.
        compile_all = ("compileall", "-qq", "-j0", "-x", "/tests?/", "--invalidation-mode=unchecked-hash")
        run(sys.executable, "-m", *compile_all, work / "stdlib", work / "packages")
        installed, python = files(work / "packages"), files(work / "stdlib")
        system = [each for each in libraries([PYTHON, *python, *installed]) if not each.is_relative_to(work)]
        layers = [
            [(os.path.normpath(each)[1:], each) for each in system],
            [
                (str(PYTHON)[1:], PYTHON),
                *((str(stdlib / each.relative_to(work / "stdlib"))[1:], each) for each in python),
            ],
            [(str(each.relative_to(work)), each) for each in installed],
        ]
        root = build_image(work / "layout", "app", {HERE: layers}, gzip_level=6)
        (work / "layout" / "root").write_text(f"{root.media_type} {root.digest}")
        return work / "layout"

    layout = cached(
        f"compiled-python-image/{hashlib.sha256(repr((PYTHON, *packages)).encode()).hexdigest()[:12]}", build
    )
    media_type, digest = (layout / "root").read_text().split()
    return Image("app", Descriptor(media_type, Digest.parse(digest), None), layout)


def files(directory: Path) -> list[Path]:
    return sorted(each for each in directory.rglob("*") if each.is_file())


def libraries(paths: Iterable[Path]) -> list[Path]:
    """The shared libraries that Python and its extension modules load."""
    programs = [each for each in paths if each == PYTHON or each.suffix == ".so"]
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True, timeout=300, check=False).stdout
    return sorted(set(map(Path, re.findall(r"(/\S+) \(0x", listing))))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--images", nargs="+", choices=("public", "private"), default=("public", "private"))
    parser.add_argument("--registry-mbit", type=int, default=0, help="the registry's bandwidth [no limit]")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds between a pod's start and the next pull")
    parser.add_argument("--packages", nargs="+", default=PACKAGES, help="from PyPI; the first two are imported")
    parser.add_argument("--containerd", help="bookworm, trixie, forky or newest [the lab's default]")
    arguments = parser.parse_args()
    if arguments.nodes < 2:
        parser.error("a rolling update takes at least 2 nodes")
    if arguments.containerd:
        os.environ["PATH"] = f"{fetch(arguments.containerd)}{os.pathsep}{os.environ['PATH']}"
    asyncio.run(main(arguments))
