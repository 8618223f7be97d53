"""Plays one scene, as described in `tests.benchmark.tenfold`."""

import argparse
import asyncio
import os
import resource
import sys
from importlib import import_module
from pathlib import Path

from tests.integration.ordinary import CHECKOUT, ordinary_cluster
from tests.lab import Lab

SCENES = "reboot", "hang", "containerd", "crowd", "layer", "check"


async def play(options: argparse.Namespace) -> list[str]:
    scene = import_module(f"{__package__}.{options.scene}")
    nodes = {"side": options.side, "has_own_disk": False} | getattr(scene, "OPTIONS", {})
    async with Lab.open() as lab, ordinary_cluster(lab, scene.NODES, **nodes) as cluster:
        cluster.registry.hide("team/")
        try:
            faults = await scene.play(cluster, options.size or scene.SIZE)
        finally:
            for process in (each for node in lab.nodes for each in node.processes) if options.logs else ():
                (options.logs / f"{process.name.replace(' ', '-')}.log").write_text(process.log())
        return faults + [f"the agent of {each.node.name} ended" for each in cluster.agents if not each.process.running]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description="Play a scene at ten times its size.")
    parser.add_argument("scene", choices=SCENES)
    parser.add_argument("--size", type=int, help="another size than the scene's own")
    parser.add_argument("--side", default=CHECKOUT, metavar="COMMIT", help="run this commit's agents")
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="keep the logs of agents and containerds here")
    arguments = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    found = asyncio.run(play(arguments))
    print(f"load {os.getloadavg()[0]:.0f}", *(f"WRONG: {each}" for each in found), sep="\n")
    sys.exit(bool(found))
