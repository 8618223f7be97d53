"""Outages: how long a pull of a known tag takes while its registry is down, compared with release 0.2.0.

    python -m tests.benchmark.outages [--rounds N] [--containerd DIRECTORY] [OUTAGE ...]

Release 0.2.0 served the last known image without asking the runtime, so the difference is the price of that check
(`mirror.pull.outages.detection`). Two separate nodes, each with containerd and an agent, pull in turns. Every round
uses a new registry name, so that no agent remembers an earlier outage. Figures are medians. Needs root and the lab's
tools.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
from dataclasses import dataclass
from pathlib import Path

from mirror.p2p.coordination.claims import YOUNG_S
from mirror.pull.policy import TAG_MOMENT_S
from tests.integration.agents import ROOT, Agent, all_see_tag
from tests.integration.outage.archive import Archive
from tests.lab import Lab, Node, Registry
from tests.lifecycle.versions import V0_2, source


@dataclass(frozen=True)
class Outage:
    """`rule` is for iptables on the node. Without one, the registry answers 503."""

    rule: str = ""
    is_imported: bool = False
    """The node imported the image, and the agent never resolved the registry's name."""
    has_address: bool = True


OUTAGES = {
    "refused": Outage("-p tcp --dport 5000 -j REJECT --reject-with tcp-reset"),
    "dropped": Outage("-p tcp --dport 5000 -j DROP"),
    "503": Outage(),
    "dead-name-server": Outage("-p udp --dport 53 -j DROP", is_imported=True, has_address=False),
    "air-gap": Outage("-p udp --dport 53 -j REJECT", is_imported=True, has_address=False),
    "air-gap-dropped": Outage("-p tcp --dport 5000 -j DROP", is_imported=True),
}


async def start(node: Node, code: Path, containerd: Path, hosts: Path) -> Agent:
    """Start containerd and an agent. Both resolve names with `hosts`, and then with a name server on loopback."""
    (node.directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    script = (
        f'mount --bind {hosts} /etc/hosts && mount --bind {node.directory}/resolv.conf /etc/resolv.conf && exec "$@"'
    )
    within = ("env", "-u", "HTTP_PROXY", "-u", "http_proxy", "unshare", "--mount", "sh", "-c", script, "sh")
    node.containerd = node.process(
        "runtime", [*within, containerd / "containerd", "-c", node.directory / "config.toml"]
    )
    await node.start()
    agent = Agent(node, f"{node.address}:29993", [], ("--registries-dir", node.certs_d), code, within)
    await agent.start()
    await agent.configure_containerd()
    return agent


async def measure(agent: Agent, registry: Registry, archive: Archive, outage: Outage) -> tuple[float, float]:
    """The seconds of the outage's first pull, and of the next one."""
    node = agent.node
    await (archive.load(node) if outage.is_imported else node.pull(archive.name))
    await all_see_tag([agent], archive.name, archive.digest)
    await asyncio.sleep(TAG_MOMENT_S)
    if outage.rule:
        await node.run("iptables", "-A", "INPUT" if "udp" in outage.rule else "OUTPUT", *outage.rule.split())
    with registry.refusing(503, {}):
        first = await node.pull(archive.name)
        await asyncio.sleep(TAG_MOMENT_S)
        following = await node.pull(archive.name)
    await node.run("iptables", "-F")
    return first, following


async def main(names: list[str], rounds: int, containerd: Path) -> None:
    async with Lab.open() as lab:
        registry, nodes = await lab.add_registry(), await lab.add_machines(2)
        registries = {(name, number): f"{name}-{number}.test" for name in names for number in range(rounds)}
        hosts = lab.directory / "hosts"
        known = [host for (name, _), host in registries.items() if OUTAGES[name].has_address]
        hosts.write_text(f"127.0.0.1 localhost\n{lab.gateway} {' '.join(known)}\n")
        for node in nodes:
            for host in registries.values():
                node.add_registry(host, f"http://{host}:5000")
        codes = {"0.2.0": source(V0_2, lab.directory), "today": ROOT}
        sides = {
            side: await start(node, codes[side], containerd, hosts) for side, node in zip(codes, nodes, strict=True)
        }
        await asyncio.sleep(YOUNG_S)
        for name in names:
            seconds = {side: [] for side in sides}
            for number in range(rounds):
                archive = Archive(lab, f"{registries[name, number]}/app:v1", f"{name}-{number}")
                await archive.push(registry)
                for side in sorted(sides, reverse=number % 2 == 1):
                    seconds[side].append(await measure(sides[side], registry, archive, OUTAGES[name]))
            for side, pairs in seconds.items():
                first, following = map(statistics.median, zip(*pairs, strict=True))
                print(f"{name:17} {side:6} first {first:.2f} s, at most {max(pairs)[0]:.2f} s; next {following:.2f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("outages", nargs="*", metavar="OUTAGE", help=f"of: {', '.join(OUTAGES)}")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--containerd", type=Path, default=Path("/usr/bin"), help="the directory of the program")
    arguments = parser.parse_args()
    asyncio.run(main(arguments.outages or list(OUTAGES), arguments.rounds, arguments.containerd))
