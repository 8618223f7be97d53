"""Measures pulls on a node whose pods use all of its CPU, for several CPU requests of the agent.

    python -m tests.benchmark.cpu_request [--millicores 50,100,250]

The control groups are those of a kubelet. The agent and a pod that requests the rest of the machine share one parent,
and containerd runs outside it. The pod spins on every core, also during the direct pulls. Needs root, nginx and the
lab's tools.
"""

import argparse
import asyncio
import os
import sys
from argparse import Namespace
from contextlib import AsyncExitStack, ExitStack, contextmanager

from tests.benchmark.never_slower import MB, Scene, timed_pull
from tests.integration.ordinary import CHECKOUT
from tests.lab import Lab, Process
from tests.lab.control_group import ROOT, UNIFIED

CORES = os.cpu_count() or 1
IMAGES = {
    "12 layers of 1 MB from the registry": ([MB] * 12, False),
    "100 MB from the registry": ([100 * MB], False),
    "100 MB from a peer": ([100 * MB], True),
}


@contextmanager
def cpu_requests(pods: dict[int, list[int]]):
    """Put the processes of each pod into a control group whose weight stands for its millicores."""
    top = ROOT if UNIFIED else ROOT / "cpu"
    parent = top / f"skvaller-pods-{os.getpid()}"
    groups = [(parent, 1000 * CORES, []), *((parent / str(each), each, pids) for each, pids in pods.items())]
    with ExitStack() as stack:
        for group, millicores, pids in groups:
            group.mkdir()
            stack.callback(group.rmdir)
            if not UNIFIED:
                (group / "cpu.shares").write_text(str(millicores * 1024 // 1000))
            else:
                (group / "cpu.weight").write_text(str(max(1, millicores // 10)))
                (group / "cgroup.subtree_control").write_text("-cpu" if pids else "+cpu")
            for pid in pids:
                (group / "cgroup.procs").write_text(str(pid))
                stack.callback((top / "cgroup.procs").write_text, str(pid))
        yield


async def measure(scene: Scene, millicores: int) -> None:
    (agent, holder), images = scene.agents, {}
    for number, (name, (layers, is_held)) in enumerate(IMAGES.items()):
        images[name] = await scene.registry.publish(f"lib/app{millicores}-{number}:v1", layers)
        if is_held:
            await scene.place(images[name], holder)
    async with AsyncExitStack() as stack:
        pod = [
            Process("pod", [sys.executable, "-c", "while True: pass"], scene.lab.directory / "pod.log")
            for _ in range(CORES)
        ]
        for process in pod:
            await process.start()
            stack.push_async_callback(process.kill)
        pids = [process.pid for process in pod]
        stack.enter_context(cpu_requests({millicores: [agent.process.pid], 1000 * CORES - millicores: pids}))
        for name, image in images.items():
            direct_s = await timed_pull(scene.direct[0], image)
            mirror_s = await timed_pull(agent.node, image)
            print(f"| {millicores}m | {name} | {mirror_s:.1f} s | {direct_s:.1f} s |", flush=True)


async def main(options: Namespace) -> None:
    print("| request | image | with the mirror | without |\n|---|---|---|---|")
    async with Lab.open() as lab:
        scene = Scene(lab, Namespace(commit=CHECKOUT))
        await scene.start_nodes(await scene.start_registry(), 2)
        for millicores in map(int, options.millicores.split(",")):
            await measure(scene, millicores)
        print(
            *(
                line
                for line in scene.agents[0].process.log().splitlines()
                if "INFO mirror.herd" in line or "mirror.cpu" in line
            ),
            sep="\n",
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millicores", default="50,100,250")
    asyncio.run(main(parser.parse_args()))
