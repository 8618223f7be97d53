"""An ordinary user of a node, or a pod on the host's network, can neither read nor command its agent."""

import pytest

from tests.integration.agents import CLIENT_PORT, COMMAND, ROOT, start_agents
from tests.integration.security.other_user import AS_OTHER_USER
from tests.lab.process import CommandError
from tests.waiting import until

VIEWS = ("images", "running", "pulls", "image-pulls", "status", "transfers", "events", "find?what=l")


async def request(node, method: str, path: str, user=AS_OTHER_USER) -> str:
    """Return the response's body, followed by its status."""
    url = f"http://127.0.0.1:{CLIENT_PORT}{path}"
    return await node.run(*user, "curl", "--silent", "--max-time", "20", "-X", method, "-w", "%{http_code}", url)


async def test_another_user_learns_no_image_name_and_changes_nothing(lab):
    registry = await lab.add_registry("registry.test")
    one, two = await start_agents(await lab.add_nodes(2), registry)
    image = await registry.publish("payroll/ledger:v1", [1000])
    await one.pull(image)
    assert "payroll/ledger" in await two.command("images")

    for agent in (one, two):
        refusals = [await request(agent.node, "GET", f"/-/api/{view}") for view in VIEWS]
        assert {each[-3:] for each in refusals} == {"403"}
        shown = str([refusals, await agent.fetch("metrics")])
        assert "payroll" not in shown
        assert image.root.digest.hex not in shown
    for_all = ("/-/mirroring?on=false&everywhere=true", f"/-/invalidate?image={image.name}@{image.root.digest}")
    for path in ("/-/mirroring?on=false", *for_all):
        assert (await request(one.node, "POST", path)).endswith("403")
    for path in for_all:  # a pod on the host's network may run as root
        assert "requires the cluster secret" in await request(one.node, "POST", path, user=())
    assert (await one.ask("node"))["mirroring"] == {"here": True, "everywhere": True}
    for path in ("/readyz", "/-/", f"/v2/payroll/ledger/manifests/{image.root.digest}?ns={registry.name}"):
        assert (await request(one.node, "GET", path)).endswith("200")

    async def command(*words) -> str:
        return await one.node.run(*AS_OTHER_USER, *COMMAND, *words, environment={"PYTHONPATH": str(ROOT)})

    with pytest.raises(CommandError, match="Run this with sudo"):
        await command("status")
    await command("mirroring", "off", "--everywhere", "--secret-file", one.node.directory / "secret")

    async def is_off() -> bool:
        return not (await two.ask("node"))["mirroring"]["everywhere"]

    await until(is_off)
