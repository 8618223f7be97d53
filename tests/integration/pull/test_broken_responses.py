"""containerd against an agent whose responses for a layer break off after their headers."""

import sys

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.lab.images import HERE, build
from tests.lab.registry import Login

LOGIN = ("me", "secret")
BREAKING = """
import pathlib, sys, mirror.cli, mirror.pull.oci_api.response as module
breaks, read = pathlib.Path(sys.argv[1]), module.ContentResponse._next

async def break_off(self, items):
    if self._content.descriptor.size > 50_000 and (left := int(breaks.read_text())):
        breaks.write_text(str(left - 1))
        raise module.UnavailableError("planted")
    return await read(self, items)

module.ContentResponse._next, sys.argv = break_off, sys.argv[4:]
mirror.cli.main()
"""


@pytest.mark.both_containerds
async def test_a_pull_moves_to_the_registry_or_else_keeps_all_its_attempts(lab):
    registry, nodes = await lab.add_registry("private.test", Login(*LOGIN)), await lab.add_nodes(2)
    (breaks := lab.directory / "breaks").write_text("0")
    agents = []
    for node, within in zip(nodes, [(), (sys.executable, "-c", BREAKING, str(breaks))], strict=True):
        flags = ("--push=true", f"--push-dir={node.directory / 'pushed'}", "--disk-free-min=0")
        agents.append(Agent(node, f"{nodes[0].address}:{ROUTER_PORT}", [registry], flags, within=within))
        await agents[-1].start()
        await agents[-1].configure_containerd()
    await all_joined(agents)
    holder, broken = agents
    first, second = [await registry.publish(f"team/app:{number}", [100_000 + number]) for number in range(2)]
    for image in (first, second):
        await holder.pull(image, auth=LOGIN)
    build(lab.directory / "tool", "built", "tool", [100_000], [HERE])
    secret = f"--secret-file={holder.node.directory / 'secret'}"
    await holder.command("load", str(lab.directory / "tool"), "--name=tool:1", secret)

    breaks.write_text("100")
    await broken.node.pull(first.name, auth=LOGIN)
    assert breaks.read_text() == "97"

    await registry.stop()
    for name in (second.pinned, "skvaller.internal/tool:1"):
        breaks.write_text("3")
        await broken.node.pull(name, auth=LOGIN)
        assert breaks.read_text() == "0"
