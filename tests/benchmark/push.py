"""Pushing one large layer to an agent and to docker-registry: `python -m tests.benchmark.push [--megabytes 2000]`.

curl sends the same file to both, in turns, as one PUT. Both hash it and sync it to the same disk. The figure is the
upload; the copy to a second node comes on top of it. Memory is the growth of the agent's peak resident set.
"""

import argparse
import asyncio
import os
import re
import statistics
import time
from pathlib import Path

from gossip import ClusterSecret
from mirror.commands.demo.scene import running_agents
from mirror.push.token import PushTokens
from tests.benchmark.measure import make_blob, server, workshop
from tests.lab.process import run

REGISTRY_PORT = 29980
ROUNDS = 3


async def upload(url: str, file: Path, token: str) -> float:
    """Push a blob and delete it again. Returns MB/s."""
    curl = ("curl", "--silent", "--show-error", "--fail", "--header", f"Authorization: Bearer {token}")
    blobs = f"{url}/v2/skvaller.internal/app/blobs"
    head = await run(*curl, "--include", "--request", "POST", f"{blobs}/uploads/")
    location = re.search(r"^location: (\S+)", head, re.IGNORECASE | re.MULTILINE)[1].removeprefix(url)
    target = f"{url}{location}{'&' if '?' in location else '?'}digest=sha256:{file.name}"
    started = time.perf_counter()
    await run(*curl, "--upload-file", file, target, timeout_s=900)
    rate = file.stat().st_size / 1e6 / (time.perf_counter() - started)
    await run(*curl, "--request", "DELETE", f"{blobs}/sha256:{file.name}")
    return rate


def peak_mb(pid: int) -> float:
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / 1e6


async def main(megabytes: int) -> None:
    with workshop() as work:
        file = work / "blobs" / "sha256" / make_blob(work, megabytes * 10**6, 1).hex
        os.sync()
        configuration = work / "registry.yml"
        configuration.write_text(
            "version: 0.1\nlog: {level: error, accesslog: {disabled: true}}\n"
            f"storage: {{filesystem: {{rootdirectory: {work}/registry}}, delete: {{enabled: true}}}}\n"
            f"http: {{addr: '127.0.0.1:{REGISTRY_PORT}'}}\n"
        )
        with server("docker-registry", REGISTRY_PORT, "docker-registry", "serve", configuration):
            async with running_agents(["a"], work, "http://127.0.0.1:1", push=True) as (agent,):
                token = PushTokens(ClusterSecret.from_file(agent.secret_file)).current
                urls = {"skvaller": agent.url, "docker-registry": f"http://127.0.0.1:{REGISTRY_PORT}"}
                rates, idle_mb = {name: [] for name in urls}, peak_mb(agent.pid)
                for _ in range(ROUNDS):
                    for name, url in urls.items():
                        rates[name].append(await upload(url, file, token))
                more_mb = peak_mb(agent.pid) - idle_mb
    ours, theirs = (statistics.median(each) for each in rates.values())
    for name, each in rates.items():
        print(f"{name}: {', '.join(f'{rate:.0f}' for rate in each)} MB/s")
    print(f"ratio of the medians: {ours / theirs:.2f} (budget: at least 0.5)")
    print(f"the agent's memory grew by {more_mb:.1f} MB (budget: at most 30)")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=2000)
    asyncio.run(main(parser.parse_args().megabytes))
