"""Runs the commands from the guide to models, which shares models as OCI artifacts, with a real oras."""

import os
import re
from pathlib import Path

import pytest

from tests.integration.agents import COMMAND, READY_TIMEOUT_S, ROOT, ROUTER_PORT, Agent, all_met, all_see, start_agents
from tests.integration.oras import programs
from tests.lab import Lab, Login, Node, Registry
from tests.lab.process import CommandError
from tests.lab.requirements import require
from tests.waiting import until

PORT = 997
WEIGHTS = 20_000_000
AS_MODELKIT = (
    "--config Kitfile.json:application/vnd.kitops.modelkit.config.v1+json "
    "model.safetensors:application/vnd.kitops.modelkit.model.v1.tar"
)
"""Arguments that make oras push with the media types of KitOps. Neither Debian nor conda-forge has its own client."""


def guide_commands(program: str) -> list[str]:
    """Return the guide's commands that start with `program`, without duplicates."""
    found = re.findall(rf"^({program} .*)$", (ROOT / "docs" / "guides" / "prefetching.md").read_text(), re.MULTILINE)
    return list(dict.fromkeys(found))


async def run_in_shell(node: Node, directory: Path, *commands: str) -> None:
    home = directory.with_suffix(".home")
    home.mkdir(parents=True, exist_ok=True)
    directory.mkdir(exist_ok=True)
    environment = {"PATH": f"{programs()}:{os.environ['PATH']}", "HOME": str(home)}
    for command in commands:
        await node.run("sh", "-ec", f'cd "{directory}" && {command}', environment=environment)


def publishing(registry: Registry, commands: list[str]) -> list[str]:
    """Return the guide's commands that talk to the registry, adapted to a lab registry without TLS."""
    return [
        command.replace("registry.corp/", f"{registry.address}/") + " --plain-http" * (" push " in command)
        for command in commands
        if f":{PORT}/" not in command
    ]


def fetching(commands: list[str]) -> list[str]:
    """Return the guide's commands that talk to the agent's port."""
    return [command for command in commands if f" 127.0.0.1:{PORT}/" in command]


@pytest.mark.timeout(600)  # the first time oras is fetched or built
async def test_a_second_node_gets_a_model_from_the_first_while_the_registry_is_down(lab: Lab) -> None:
    require("docker-registry", root=True)
    registry = await lab.add_registry()
    nodes = await lab.add_machines(2)
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    agents = []
    for node in nodes:
        store = ("--store", "oci-layout", "--layout-dir", str(node.directory / "layout"))
        agents.append(Agent(node, seeds, [registry], (*store, "--registry-ports", f"{registry.name}={PORT}")))
        await agents[-1].start()
    await all_met(agents)

    commands = guide_commands("oras")
    weights = os.urandom(WEIGHTS)
    made = lab.directory / "made"
    made.mkdir()
    (made / "model.safetensors").write_bytes(weights)
    await run_in_shell(nodes[0], made, *publishing(registry, commands))

    one, two = (node.directory / "pulled" for node in nodes)
    await run_in_shell(nodes[0], one, *fetching(commands))
    assert (one / "model.safetensors").read_bytes() == weights

    async def known() -> bool:
        explained = await nodes[1].run(*COMMAND, "explain", f"{registry.name}/models/tiny:v1")
        layers = explained.partition("\nlayer ")[2]
        return f"held by {nodes[0].name}" in layers and "upstream" not in layers

    await until(known, READY_TIMEOUT_S)
    assert registry.bytes_sent() < 1.1 * WEIGHTS
    await registry.stop()
    await run_in_shell(nodes[1], two, *fetching(commands))
    assert (two / "model.safetensors").read_bytes() == weights


@pytest.mark.timeout(600)
@pytest.mark.parametrize("form", ["file", "ModelKit"])
async def test_machines_that_run_containers_share_a_model_that_containerd_fetched(lab: Lab, form: str) -> None:
    registry = await lab.add_registry("registry.corp")
    nodes = await lab.add_nodes(2)
    agents = await start_agents(nodes, registry, extra=("--registry-ports", f"{registry.name}={PORT}"))
    commands = guide_commands("oras")
    (fetch,) = guide_commands("ctr")
    weights = os.urandom(WEIGHTS)
    made = lab.directory / "made"
    made.mkdir()
    (made / "model.safetensors").write_bytes(weights)
    (push,) = publishing(registry, commands)
    if form == "ModelKit":
        (made / "Kitfile.json").write_text('{"manifestVersion": "1.0.0", "model": {"path": "model.safetensors"}}')
        push = push.replace("model.safetensors", AS_MODELKIT)
    await run_in_shell(nodes[0], made, push)
    for node in nodes:
        command = fetch.replace("ctr ", f"ctr --address {node.socket} ", 1).replace(
            "/etc/containerd/certs.d", str(node.certs_d)
        )
        await run_in_shell(node, node.directory / "pulled", command, *fetching(commands))
        assert (node.directory / "pulled" / "model.safetensors").read_bytes() == weights
        await all_see(agents, node.content(), node.name, only=False)
    assert registry.bytes_sent() < 1.1 * WEIGHTS


@pytest.mark.timeout(600)
async def test_a_private_model_requires_a_login_at_the_agents_port(lab: Lab) -> None:
    login = Login("reader", "open-sesame")
    registry = await lab.add_registry(login=login)
    (node,) = await lab.add_machines(1)
    store = ("--store", "oci-layout", "--layout-dir", str(node.directory / "layout"))
    await Agent(node, "", [registry], (*store, "--registry-ports", f"{registry.name}={PORT}")).start()

    def log_in(place: str) -> str:
        flags = f"--plain-http --username {login.username} --password-stdin"
        return f"echo {login.password} | oras login {flags} {place}"

    commands = guide_commands("oras")
    made, pulled = lab.directory / "made", node.directory / "pulled"
    made.mkdir()
    (made / "model.safetensors").write_bytes(b"weights")
    await run_in_shell(node, made, log_in(registry.address), *publishing(registry, commands))
    with pytest.raises(CommandError, match=r"(?i)unauthorized"):
        await run_in_shell(node, pulled, *fetching(commands))
    await run_in_shell(node, pulled, log_in(f"127.0.0.1:{PORT}"), *fetching(commands))
    assert (pulled / "model.safetensors").read_bytes() == b"weights"
