"""A cluster rolls from 0.16.0 and back, and an outage at any step finds the grants that 0.16.0 had."""

from pathlib import Path

from tests.integration.agents import ROOT, all_met, all_see
from tests.integration.security.protected import flags, start
from tests.integration.security.requests import ask
from tests.lab import Lab, Login
from tests.lifecycle.versions import V0_16, source

ALICE = Login("alice", "correct horse", scheme="basic")


async def test_no_step_of_a_roll_and_its_rollback_loses_a_grant_or_opens_an_image(lab: Lab, tmp_path: Path) -> None:
    released = source(V0_16, tmp_path)
    registry = await lab.add_registry("private.test", ALICE)
    image = await registry.publish("team/app:v1", [100_000])
    holder, other = nodes = await lab.add_nodes(2)
    agents = []
    for node in nodes:
        own = flags(node, "containerd", places=[f"{registry.name}={registry.url}"])
        agents.append(await start(node, own, holder, released))
    await all_met(agents)
    await agents[0].configure_containerd()
    await holder.pull(image.name, via="cri", auth=(ALICE.username, ALICE.password))

    async def served(password: str) -> bool:
        path = f"team/app/blobs/{next(iter(image.layers()))}"
        return (await ask(other, path, registry.name, "--user", f"alice:{password}"))[0] == 200

    for agent, code in (agents[1], ROOT), (agents[0], ROOT), (agents[1], released), (agents[0], released):
        await agent.update(code)
        await all_met(agents)
        await all_see(agents, image.layers(), holder.name, only=False)
        with registry.refusing(503, {}):
            assert [await served(each) for each in (ALICE.password, "a guess")] == [True, False], (agent, code)
        if code == ROOT:  # the new version records its own form of the grant too
            await holder.pull(image.name, via="cri", auth=(ALICE.username, ALICE.password))
