"""Ages two real agents with a containerd each, and prints what they hold after each round.

    python -m tests.benchmark.long_life [SCENE ...] [--rounds N]

The first agent keeps the spare copies and holds the Lease. The second one's node runs the containers. After each round,
the agents' clocks leap by more than two days, so that everything expires that can. containerd keeps the real time.
The baseline is the first round. The last table names all that still grew in the last quarter of the run.
Needs root, gcc and the lab's tools.
"""

import argparse
import asyncio
import json
import os
import re
import signal
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import trustme

from tests.benchmark.long_life.builds import Builds
from tests.benchmark.long_life.members import come_and_go
from tests.benchmark.slow_motion import clock
from tests.integration.agents import COMMAND, ROUTER_PORT, Agent, all_met
from tests.lab import Lab
from tests.lab.api.pods_pb2 import Done, PodRequest
from tests.lab.credential_provider import CredentialProvider
from tests.lab.failing_server import FailingServer
from tests.lab.hosted_registry import LOGIN
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.registry import Login
from tests.support.workload_lists import write_list
from tests.unit.p2p.discovery.lease_api import Api
from tests.waiting import until

SCENES = ("members", "builds", "copies", "outage", "restart", "chores")
MEMBERS, BUILDS, CHORES = 2000, 100, 100
HOUR_S, WAIT_S_MAX = 3600, 300


class Life:
    """The cluster, with a method for each scene."""

    async def start(self, lab: Lab, stack: AsyncExitStack, chores_s: float) -> None:
        self.lab, self.ahead_s, self.releases, self.container = lab, 0, [], None
        public, self.registry = await lab.add_registry(), await lab.add_registry("private.test", Login(*LOGIN))
        await publish_pause(public, lab.directory / "pause")
        environment = await self._start_servers(stack) | clock.build(lab.directory)
        environment["GRPC_ENABLE_FORK_SUPPORT"] = 0  # gRPC's threads can abort the child that takes the census
        self.schedule, self.workloads = Path(environment["SLOW_CLOCK"]), lab.directory / "workloads.json"
        self.lasting, self.worker = await lab.add_nodes(2)
        provider = CredentialProvider(lab.directory / "provider", {self.registry.name: LOGIN})
        flags = (
            *("--prefetch-copies=2", f"--prefetch-copies-nodes={self.lasting.name}", "--disk-free-min=0"),
            *(f"--prefetch-provider={provider.path}", f"--prefetch-provider-images={self.registry.name}"),
            *(f"--prefetch-workloads-file={self.workloads}", "--containerd-pin-bytes-max=10M"),
        )

        async def start_agent(node, seeds: str, interval_s: float) -> Agent:
            variables = environment | {"CENSUS": node.directory / "census", "CHORES_S": interval_s}
            within = ("env", *(f"{name}={value}" for name, value in variables.items()), *COMMAND[:2])
            agent = Agent(
                node, seeds, (public, self.registry, self.ci), flags, within=(*within, f"{__package__}.agent")
            )
            await agent.start(WAIT_S_MAX)
            await agent.configure_containerd()
            return agent

        self.agents = await asyncio.gather(
            start_agent(self.lasting, "lease:seed", chores_s),
            start_agent(self.worker, f"{self.lasting.address}:{ROUTER_PORT}", 2),
        )
        await self.worker.pull(f"{public.name}/pause:1")
        self.pod = await stack.enter_async_context(pod(self.worker, "pod"))

    async def _start_servers(self, stack: AsyncExitStack) -> dict:
        """Start the stand-ins for the API server and for CI's registry. Return the variables that lead to them."""
        authority, account, host = trustme.CA(), self.lab.directory, self.lab.gateway
        authority.cert_pem.write_to_path(account / "ca.crt")
        (account / "namespace").write_text("mirrors")
        (account / "token").write_text("token")
        self.api = Api(account, {"KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": "6443"})
        self.ci = Builds(f"https://{host}:6444")
        for port, handle in (6443, lambda request, _: self.api.answer(request)), (6444, self.ci.serve):
            server = FailingServer(host, port, authority, handle)
            stack.push_async_callback(server.stop)
            await server.start()
        return self.api.environment | {"ACCOUNT": account, "SSL_CERT_FILE": account / "ca.crt"}

    async def members(self) -> None:
        await come_and_go(self.lab, self.agents, MEMBERS, int(time.time() + self.ahead_s))
        await self.leap(700)

    async def builds(self) -> None:
        await self.ci.request(self.lasting, BUILDS)

    async def copies(self) -> None:
        """A new release runs and a new job is listed. The first agent makes a spare copy of both."""
        tag = f"v{len(self.releases)}"
        app, job = [await self.registry.publish(f"team/{name}:{tag}", [1_000_000]) for name in ("app", "job")]
        await self.worker.pull(app.name, auth=LOGIN)
        old, self.container = self.container, await create_container(self.worker, self.pod, app.name)
        if old:
            await self.worker.cri("RemoveContainer", PodRequest(pod_sandbox_id=old), Done, service="RuntimeService")
            await self.worker.remove(self.releases[-1])
        write_list(self.workloads, [app.name, job.name], self.releases[-2:])
        self.releases.append(app.name)

        async def are_copied() -> bool:
            await self.leap(60)
            return app.objects() | job.objects() <= self.lasting.content()

        await until(are_copied, WAIT_S_MAX)

    async def outage(self) -> None:
        if not self.releases:
            await self.copies()
        await self.registry.stop()
        await self.lasting.pull(self.releases[-1], auth=LOGIN)
        await self.registry.start()
        await self.lasting.remove(self.releases[-1])

    async def restart(self) -> None:
        await self.lasting.containerd.restart()
        await self.lasting.ready()

    async def chores(self) -> None:
        """With this scene, the first agent renews the Lease and checks its copies many times a second, all the time."""
        await until(lambda: len(self.api.calls) >= CHORES, WAIT_S_MAX)
        self.api.calls.clear()

    async def leap(self, *lengths_s: int) -> None:
        """Move the agents' clocks ahead. Each periodic task runs once for each leap."""
        for seconds in lengths_s:
            self.ahead_s += seconds
            with self.schedule.open("r+b", buffering=0) as file:
                current, unix_offset = clock.HEAD.unpack(file.read(clock.HEAD.size))
                current = (current + 1) % clock.CHANGES
                file.seek(clock.HEAD.size + clock.CHANGE.size * current)
                file.write(clock.CHANGE.pack(0, self.ahead_s, 1, 1))
                file.seek(0)
                file.write(clock.HEAD.pack(current, unix_offset))
            await asyncio.sleep(1.5)
        for agent in self.agents:
            assert agent.process.running, agent.process.log()[-5000:]
        await all_met(self.agents, WAIT_S_MAX)


async def census(agent: Agent) -> dict:
    file, process = agent.node.directory / "census", Path(f"/proc/{agent.process.pid}")
    file.unlink(missing_ok=True)
    os.kill(agent.process.pid, signal.SIGUSR2)
    await until(file.exists, WAIT_S_MAX)
    status = dict(re.findall(r"(\w+):\s+(\d+)", (process / "status").read_text()))
    return {
        "MB": round(int(status["VmRSS"]) * 1024 / 1e6, 1),
        "threads": int(status["Threads"]),
        "descriptors": len(list((process / "fd").iterdir())),
        "series": len(re.findall(r"(?m)^\w", await agent.fetch("metrics"))),
        "leases": (await agent.node.ctr("leases", "list", "-q")).count("\n"),
    } | json.loads(file.read_text())


async def measure(scenes, rounds: int) -> None:
    async with Lab.open() as lab, AsyncExitStack() as stack:
        life, details = Life(), {}
        await life.start(lab, stack, 0.1 if "chores" in scenes else 2)
        for number in range(1, rounds + 1):
            for scene in scenes:
                await getattr(life, scene)()
            await life.leap(*[18 * HOUR_S] * 3, 700)
            for agent in life.agents:
                figures = await census(agent)
                details.setdefault(agent.node.name, []).append(Counter(figures.pop("details")))
                row = ", ".join(f"{value} {name}" for name, value in figures.items())
                print(f"round {number:2}, {agent.node.name}: {row}", flush=True)
        for name, counts in details.items():
            quarters = [counts[(rounds - 1) * each // 4] for each in range(5)]
            print(f"\n{name}, at each quarter of the run")
            for what, _ in (quarters[-1] - quarters[-2]).most_common(30):
                print(f"{what:50}", *(f"{each[what]:8}" for each in quarters))
        for agent in life.agents:
            assert "Traceback" not in agent.process.log(), agent.process.log().partition("Traceback")[2][:5000]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("scenes", nargs="*", metavar="SCENE", help=f"{', '.join(SCENES)} [all but chores]")
    parser.add_argument("--rounds", type=int, default=14)
    arguments = parser.parse_args()
    if unknown := set(arguments.scenes) - set(SCENES):
        parser.error(f"there is no scene {unknown.pop()}")
    asyncio.run(measure(arguments.scenes or SCENES[:-1], arguments.rounds))
