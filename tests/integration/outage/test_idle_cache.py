"""An idle cluster and its reports leave a real pull-through cache as it is."""

import json
import sys

from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.waiting import until

OFTEN = (
    sys.executable,
    "-c",
    (
        "from mirror.admin.coverage import report; from tests.integration.impatient import run_impatiently;"
        "report.COUNT_INTERVAL_S = report.WATCH_INTERVAL_S = 0.5; run_impatiently()"
    ),
)
"""A command prefix for an agent that counts its copies and runs the outage check about every second."""


async def test_spare_copies_and_reports_cause_no_request_behind_a_cache_and_move_no_tag(lab):
    registry, [machine], nodes = await lab.add_registry(), await lab.add_machines(1), await lab.add_nodes(2)
    image = await registry.publish("team/app:v1", [1000])
    config = {"version": "0.1", "http": {"addr": ":5000"}, "proxy": {"remoteurl": registry.url}}
    config["storage"] = {"filesystem": {"rootdirectory": str(machine.directory / "cache")}}
    (file := machine.directory / "cache.yml").write_text(json.dumps(config))
    cache = machine.process("cache", ["docker-registry", "serve", file])
    await cache.start()
    await cache.listening(machine.address, 5000)
    agents = []
    for node in nodes:
        (directory := node.certs_d / registry.name).mkdir(exist_ok=True)
        (directory / "hosts.toml").write_text(f'server = "{registry.url}"\n[host."http://{machine.address}:5000"]\n')
        flags = ("--prefetch-copies=2", f"--prefetch-copies-images={image.name}", "--disk-free-min=0")
        seed = f"{nodes[0].address}:{ROUTER_PORT}"
        agents.append(agent := Agent(node, seed, (), (*flags, "--registries-dir", node.certs_d), within=OFTEN))
        await agent.configure_containerd()
        await agent.start()
    await all_joined(agents)
    await agents[0].pull(image)
    await until(lambda: all(image.objects() <= node.content() for node in nodes))

    await registry.publish("team/app:v1", [2000])
    registry.forget()
    seen = len(cache.log())
    await until(lambda: cache.log()[seen:].count('"HEAD /v2/team/app/manifests/') >= 12)
    for question in ("running", "running?registries", "same-registries", f"explain?image={image.name}"):
        await agents[1].ask(question)
    assert not registry.exchanges
    link = machine.directory / "cache/docker/registry/v2/repositories/team/app/_manifests/tags/v1/current/link"
    assert link.read_text() == str(image.root.digest)
