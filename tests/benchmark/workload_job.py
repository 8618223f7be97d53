"""The memory and time of `skvaller workloads` with 20,000 ReplicaSets and 2,000 names, on a real API server.

    python -m tests.benchmark.workload_job

The baseline is the same job in the empty cluster. It needs root and etcd.
"""

import asyncio
import json
import ssl
import tempfile
import time
from pathlib import Path

import aiohttp

from tests.k8s.cluster.build import kubernetes
from tests.k8s.cluster.control_plane import API_PORT, ControlPlane
from tests.k8s.cluster.releases import install_job, stored
from tests.lab import Lab
from tests.support.workloads import replica_set

OWNERS, REVISIONS, SERVICES, WRITERS = 2000, 10, 667, 8
"""Each service runs in three environments, so its last three revisions make 2,001 names."""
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


async def create(plane, owners):
    """Create the ReplicaSets of these owners. kubectl would limit its rate."""
    context = ssl.create_default_context(cafile=plane.authority)
    context.load_cert_chain(plane.directory / "admin.crt", plane.directory / "admin.key")
    url = f"https://{plane.address}:{API_PORT}/apis/apps/v1/namespaces/default/replicasets"
    variables = [{"name": f"SETTING_{number}", "value": "x" * 100} for number in range(15)]
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for owner in owners:
            for revision in range(1, REVISIONS + 1):
                image = f"registry.example.test/team/service-{owner % SERVICES}:{revision:040}"
                document = replica_set(f"service-{owner}", revision, image)
                document["spec"]["template"]["spec"]["containers"][0]["env"] = variables
                async with session.post(url, json=document, ssl=context) as response:
                    await response.read()


if __name__ == "__main__":
    asyncio.run(main())
