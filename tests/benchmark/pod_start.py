"""How soon a container has done its first work with each step of the guide "Start pods sooner".

    python -m tests.benchmark.pod_start [times] [checks] [--rounds N] [--packages NAME ...] [--containerd NAME]

    times   A fresh node pulls the image of `rolling_update` from a peer and runs it. The setups take turns.
    checks  In each setup, nodes share an image, run one that was staged, and serve pinned layers without the registry.

containerd's settings and skopeo's options are read from the guide. igzip and mkfs.erofs come from Debian's packages,
and are not installed. Needs root, the lab's tools, Go for the newest containerd, and a kernel with EROFS.
"""

import argparse
import asyncio
import json
import os
import re
import shutil
import time
import tomllib
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from mirror.core.oci import Descriptor, Digest
from tests.benchmark.rolling_update import IMPORTED, PACKAGES, START_S_MAX, first_work, python_image
from tests.integration.agents import ROUTER_PORT, Agent, all_see, all_see_image, start_agents
from tests.lab import Image, Lab, Node, Registry
from tests.lab.cache import cached, run
from tests.lab.fetch_containerd import fetch, unpack, version
from tests.lab.images import HERE
from tests.lab.pods import create_container, pod, publish_pause
from tests.manual_pages.paths import ROOT
from tests.waiting import until

GUIDE = (ROOT / "docs/guides/prefetching.md").read_text()
PARALLEL, EROFS = re.findall(r"```toml\n(.*?)```", GUIDE.replace("amd64", HERE), re.DOTALL)
TO_ZSTD = re.search(r"skopeo (copy .* zstd) ", GUIDE)[1].split()
DISCARD = '[plugins."io.containerd.cri.v1.images"]\ndiscard_unpacked_layers = true'
SMALL = ("idna",)
"""The packages in the image of the checks."""


class Setup(NamedTuple):
    snippets: tuple[str, ...] = ()
    igzip: bool = False
    zstd: bool = False
    prefetched: bool = False


SETUPS = {
    "default": Setup(),
    "igzip": Setup(igzip=True),
    "and parallel unpacking": Setup((PARALLEL,), igzip=True),
    "and the erofs snapshotter": Setup((PARALLEL, EROFS), igzip=True),
    "zstd layers alone": Setup(zstd=True),
    "prefetched": Setup(prefetched=True),
}


async def times(options: argparse.Namespace) -> None:
    seconds = defaultdict(list)
    async with Lab.open() as lab:
        registry = await add_registry(lab)
        images = {zstd: await publish(registry, options.packages, zstd=zstd) for zstd in (False, True)}
        print(f"{images[False].size() / 1e6:.0f} MB as gzip, {images[True].size() / 1e6:.0f} MB as zstd")
        [holder] = await start_agents(await lab.add_nodes(1), registry)
        for image in images.values():  # a pull would skip the layers of the second, whose files are the same
            await holder.node.ctr("content", "fetch", "--hosts-dir", str(holder.node.certs_d), image.name)
        for _ in range(options.rounds):
            for name, setup in SETUPS.items():
                agent = Agent(await add_node(lab, setup), f"{holder.node.address}:{ROUTER_PORT}", [registry])
                await agent.start()
                await agent.configure_containerd()
                await all_see_image([agent], images[setup.zstd], holder.node.name)
                registry.forget()
                seconds[name].append(await start_pod(agent, setup, images[setup.zstd], options.packages))
                assert not any(map(registry.requests_for, images[setup.zstd].layers())), "the peer did not serve it"
                print(f"{name}: {seconds[name][-1]:.1f} s", flush=True)
                await agent.node.close()
                await asyncio.to_thread(shutil.rmtree, agent.node.root)
    print("\n| setup | median | range |\n|---|---|---|")
    for name, values in seconds.items():
        print(f"| {name} | {median(values):.1f} s | {min(values):.1f} to {max(values):.1f} |")


async def start_pod(agent: Agent, setup: Setup, image: Image, packages: list[str]) -> float:
    """Return the seconds from the start of the pull until the container has imported its first packages."""
    async with pod(agent.node, "app") as made:
        if setup.prefetched:
            secret = ("--secret-file", str(agent.node.directory / "secret"))
            await agent.command("prefetch", image.name, "--nodes", agent.node.name, "--wait", *secret)
        await asyncio.to_thread(os.sync)
        began = time.monotonic()
        await agent.node.pull(image.name, timeout_s=START_S_MAX)
        await first_work(agent.node, made, image.name, packages[:IMPORTED])
        return time.monotonic() - began


async def checks(_: argparse.Namespace) -> None:
    for name, setup in SETUPS.items():
        if not setup.prefetched:
            await check_staging(setup)
            await check_pins(setup)
            print(f"{name}: sharing, staged images and pins work", flush=True)


async def check_staging(setup: Setup) -> None:
    """The second node unpacks the first node's new image unasked, and runs it. The registry sends one copy."""
    async with Lab.open() as lab, AsyncExitStack() as stack:
        registry = await add_registry(lab)
        old, new = await registry.publish("team/app:1.0", [1000]), await publish(registry, SMALL, zstd=setup.zstd)
        first, second = nodes = [await add_node(lab, setup) for _ in range(2)]
        for node in nodes:
            made = await stack.enter_async_context(pod(node, "app"))
            await node.pull(old.name)
            await create_container(node, made, old.name)
        agents = await start_agents(nodes, registry, extra=("--prefetch-rollouts", "true"))
        await all_see(agents, old.objects(), first.name, second.name)

        async def snapshots() -> int:
            snapshotter = "erofs" if EROFS in setup.snippets else "overlayfs"
            return (await second.ctr("snapshots", "--snapshotter", snapshotter, "list")).count("Committed")

        async def is_staged() -> bool:
            return await snapshots() == before + len(new.layers())

        before = await snapshots()
        registry.forget()
        await first.pull(new.name)
        await until(is_staged)
        await second.pull(new.name)
        await first_work(second, made, new.name, SMALL)
        assert registry.bytes_sent() <= 1.05 * new.size()


async def check_pins(setup: Setup) -> None:
    """A node whose containerd discards layers serves them while the registry is down."""
    async with Lab.open() as lab:
        registry = await add_registry(lab)
        image = await publish(registry, SMALL, zstd=setup.zstd)
        nodes = [await add_node(lab, setup, DISCARD) for _ in range(2)]
        first, second = await start_agents(nodes, registry, extra=("--containerd-pin-bytes-max", "1G"))
        async with pod(second.node, "app") as made:
            await first.pull(await registry.publish("team/other:1.0", [1000]))  # the agent has found containerd
            await first.pull(image)
            await first.node.collect_garbage()
            await registry.stop()
            await second.node.pull(image.pinned)
            await first_work(second.node, made, image.pinned, SMALL)


async def add_registry(lab: Lab) -> Registry:
    registry = await lab.add_registry()
    await publish_pause(registry, lab.directory / "pause")
    return registry


async def publish(registry: Registry, packages: list[str], *, zstd: bool) -> Image:
    gzip = (await asyncio.to_thread(python_image, packages)).layout

    def convert(work: Path) -> Path:
        run("skopeo", "--insecure-policy", *TO_ZSTD, f"oci:{gzip}:app", f"oci:{work}/layout:app")
        return work / "layout"

    layout = await asyncio.to_thread(cached, f"zstd-image/{gzip.name}", convert) if zstd else gzip
    name = "team/app:1.2" if zstd else "team/app:1.1"
    await registry.push(layout, "app", name)
    [root] = json.loads((layout / "index.json").read_text())["manifests"]
    assert ("+zstd" in (layout / "blobs" / root["digest"].replace(":", "/")).read_text()) == zstd
    return Image(f"{registry.name}/{name}", Descriptor(root["mediaType"], Digest.parse(root["digest"]), None), layout)


async def add_node(lab: Lab, setup: Setup, *snippets: str) -> Node:
    """Start a containerd whose configuration has version 3, with the snippets merged into it."""
    [node] = await lab.add_machines(1)
    plugins = {
        "io.containerd.cri.v1.images": {
            "pinned_images": {"sandbox": "registry.test/pause:1"},
            "registry": {"config_path": str(node.certs_d)},
        },
        "io.containerd.cri.v1.runtime": {"restrict_oom_score_adj": True},
        "io.containerd.nri.v1.nri": {"disable": True},
    }
    for snippet in (*setup.snippets, *snippets):
        for name, settings in tomllib.loads(snippet)["plugins"].items():
            plugins.setdefault(name, {}).update(settings)
    path = node.directory / "config.toml"
    config = tomllib.loads(path.read_text()) | {"version": 3, "plugins": plugins}
    # JSON with these separators is TOML's inline form.
    path.write_text("".join(f"{key} = {json.dumps(value, separators=(',', '='))}\n" for key, value in config.items()))
    node.environment |= {
        "PATH": f"{cached('unpackers', fetch_unpackers)}{os.pathsep}{os.environ['PATH']}",
        "CONTAINERD_DISABLE_IGZIP": str(not setup.igzip),
        "CONTAINERD_DISABLE_PIGZ": "true",
    }
    await node.start()
    return node


def fetch_unpackers(work: Path) -> Path:
    """Return a directory with Debian 13's igzip and mkfs.erofs, wrapped so that they use its libraries."""
    tree = unpack(work, "trixie", "isal", "libisal2", "erofs-utils", "libc6", "libdeflate0")
    loader = next(tree.glob("usr/lib/*/ld-linux*")).relative_to(tree)
    for name in ("igzip", "mkfs.erofs"):
        command = f'"$d/{loader}" --library-path "$d/{loader.parent}" "$d/usr/bin/{name}"'
        (tree / name).write_text(f'#!/bin/sh\nd="${{0%/*}}"\nexec {command} "$@"\n')
        (tree / name).chmod(0o755)
    return tree


if __name__ == "__main__":
    parts = {"times": times, "checks": checks}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=parts, metavar="PART", help="times or checks [both]")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--packages", nargs="+", default=PACKAGES, help="from PyPI; the first two are imported")
    parser.add_argument("--containerd", default="newest", help="a containerd of version 2.2.3 or later [newest]")
    arguments = parser.parse_args()
    if set(arguments.parts) - set(parts):
        parser.error("the parts are times and checks")
    os.environ["PATH"] = f"{fetch(arguments.containerd)}{os.pathsep}{os.environ['PATH']}"
    print(f"containerd {version()} on {os.cpu_count()} cores")
    for part in arguments.parts:
        asyncio.run(parts[part](arguments))
