"""The memory and time of `skvaller workloads` with 20,000 ReplicaSets and 2,000 names, on a real API server.

    python -m tests.benchmark.workload_job

The baseline is the same job in the empty cluster. It needs root and etcd.

    python -m tests.benchmark.workload_job secrets

gives 300 teams a pull secret each, and 2,000 private images in as many repositories. A real agent checks them at a real
registry. The figures are the job's memory, and the requests for each pair of an image and a password.
"""

import asyncio
import json
import shutil
import ssl
import sys
import tempfile
import time
from functools import cache
from pathlib import Path

import aiohttp

from tests.integration.agents import start_agents
from tests.k8s.cluster.build import kubernetes
from tests.k8s.cluster.control_plane import API_PORT, ControlPlane
from tests.k8s.cluster.releases import install_job, stored
from tests.lab import Lab, Login
from tests.support.workloads import replica_set, template, workload

OWNERS, REVISIONS, SERVICES, WRITERS = 2000, 10, 667, 8
"""Each service runs in three environments, so its last three revisions make 2,001 names."""
TEAMS, IMAGES = 300, 2000
SETTLE_S = 60
"""The time in which the agent asks whether a new repository is public."""
MEASURED = """
import sys, time
from mirror.cli import run
assert run(sys.argv[1:]) == 0
peak_kib = int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
print(f"peak memory {peak_kib * 1024 / 1e6:.0f} MB, CPU {time.process_time():.1f} s", end="")
"""


async def main():
    with tempfile.TemporaryDirectory() as name:
        async with Lab.open() as lab, ControlPlane(Path(name, "plane"), lab.gateway, kubernetes()) as plane:
            _, run_job = await install_job(plane, Path(name))
            print(await run_job(("-c", MEASURED)), flush=True)
            await asyncio.gather(*(create(plane, range(first, OWNERS, WRITERS)) for first in range(WRITERS)))
            sample = json.loads(await plane.kubectl("get", "--raw", "/apis/apps/v1/replicasets?limit=1"))["items"][0]
            print(f"{OWNERS * REVISIONS:,} ReplicaSets of {len(json.dumps(sample)):,} bytes")
            for _ in range(2):
                started_at = time.monotonic()
                print(f"{await run_job(('-c', MEASURED))}, {time.monotonic() - started_at:.0f} s in all", flush=True)
            print(f"the list has {len((await stored(plane)).text()):,} bytes")


async def with_secrets():
    with tempfile.TemporaryDirectory() as name:
        async with Lab.open() as lab, ControlPlane(Path(name, "plane"), lab.gateway, kubernetes()) as plane:
            registry = await lab.add_registry(login=Login("admin", "word"))
            await registry.publish("first:1", [1000])
            [first] = lab.directory.glob("registry-*/storage/docker/registry/v2/repositories/first")
            for number in range(IMAGES):
                shutil.copytree(first, first.with_name(f"team-{number % TEAMS}") / f"app-{number}")
            await asyncio.gather(
                *(create_teams(plane, registry, range(each, TEAMS, WRITERS)) for each in range(WRITERS))
            )
            [agent] = await start_agents(
                await lab.add_nodes(1), registry, extra=("--prefetch-workloads-file", f"{name}/list")
            )
            _, run_job = await install_job(plane, Path(name), secret="regcred", node=agent.node)

            for what in "the first day", "later on that day":
                registry.forget()
                registry.issuer.requests = 0
                failures = True
                while failures:
                    printed = await run_job(("-c", MEASURED))
                    failures = (await stored(plane)).secrets.failures
                    print(f"{printed.splitlines()[-1]}; workloads without an answer: {len(failures)}", flush=True)
                await asyncio.sleep(SETTLE_S)
                accepted = sum(each.status == 200 for each in registry.exchanges)
                counts = {"served": accepted, "refused": len(registry.exchanges) - accepted}
                counts["to the token server"] = registry.issuer.requests
                print(f"requests for each pair, {what}:", {kind: count / IMAGES for kind, count in counts.items()})
            print(f"the list has {len((await stored(plane)).text()):,} bytes")


async def create_teams(plane, registry, teams):
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for team in teams:
            name = f"team-{team}"
            registry.issuer.teams[name, "word"] = f"{name}/"
            login = json.dumps({"auths": {registry.name: {"username": name, "password": "word"}}})
            secret = {"type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": login}}
            await post(session, plane, "/api/v1/namespaces", {"metadata": {"name": name}})
            await post(session, plane, f"/api/v1/namespaces/{name}/secrets", secret | {"metadata": {"name": "regcred"}})
            for number in range(team, IMAGES, TEAMS):
                pod = template(f"{registry.name}/{name}/app-{number}:1", imagePullSecrets=[{"name": "regcred"}])
                document = workload("Deployment", f"app-{number}", pod)
                await post(session, plane, f"/apis/apps/v1/namespaces/{name}/deployments", document)


@cache
def as_admin(plane):
    context = ssl.create_default_context(cafile=plane.authority)
    context.load_cert_chain(plane.directory / "admin.crt", plane.directory / "admin.key")
    return context


async def post(session, plane, path, document):
    """Create an object. kubectl would limit its rate."""
    async with session.post(
        f"https://{plane.address}:{API_PORT}{path}", json=document, ssl=as_admin(plane)
    ) as response:
        await response.read()


async def create(plane, owners):
    """Create the ReplicaSets of these owners."""
    variables = [{"name": f"SETTING_{number}", "value": "x" * 100} for number in range(15)]
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for owner in owners:
            for revision in range(1, REVISIONS + 1):
                image = f"registry.example.test/team/service-{owner % SERVICES}:{revision:040}"
                document = replica_set(f"service-{owner}", revision, image)
                document["spec"]["template"]["spec"]["containers"][0]["env"] = variables
                await post(session, plane, "/apis/apps/v1/namespaces/default/replicasets", document)


if __name__ == "__main__":
    asyncio.run(with_secrets() if sys.argv[1:] == ["secrets"] else main())
