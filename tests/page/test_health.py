"""The page says of other nodes and of the cover what the commands say."""

import os
import re
import signal

import aiohttp
import pytest
from starlette.responses import PlainTextResponse

from mirror.commands.demo import scene
from mirror.commands.demo.scene import REPOSITORY, TAG, running_agents
from tests.integration.agents import start_agents
from tests.lab.firewall import drop
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.process import CommandError
from tests.page.browser import visiting
from tests.page.commands import skvaller
from tests.support.serving import serving
from tests.waiting import until

TOKEN = "0123456789abcdef"


async def test_a_node_that_is_switched_off_stopped_or_killed_is_named_with_what_to_do(tmp_path, screenshots):
    names = ["node-a", "node-b", "node-c", "node-d"]
    async with (
        running_agents(names, tmp_path, "http://127.0.0.1:1") as (shown, off, stopped, killed),
        visiting(shown.url) as visit,
    ):
        await visit.shows("#tiles", "all healthy")
        await skvaller(off, "mirroring", "off", "--secret-file", off.secret_file)
        assert "all healthy" not in await visit.shows("#tiles", "node-b switched off")
        await stopped.stop()
        os.kill(killed.pid, signal.SIGKILL)
        await visit.shows("#tiles", "node-b switched off, node-d down, node-c stopped")
        await visit.page.click("#tab-gossip")
        await visit.page.click("text=node-b switched off")
        problems = await visit.shows("#node-problems", "on node-b. Run skvaller mirroring on there.*node-d.*node-c")
        assert await visit.is_in_view("#node-problems")
        printed = (await skvaller(shown, "status")).replace("`", "").replace("\n  >", "")
        assert all(line in printed for line in problems.splitlines()), printed
        assert "alive (switched off)" in await skvaller(shown, "members")
        await visit.look(screenshots, "nodes")

        await skvaller(off, "mirroring", "on", "--secret-file", off.secret_file)
        await visit.until("!document.getElementById('tiles').innerText.includes('switched off')")
        await off.stop()
        assert "on running agents only" in await visit.shows("#tiles", "node-d down, 2 stopped")


async def test_unknown_cover_says_so_and_why(tmp_path, screenshots):
    async with running_agents(["node-a"], tmp_path, "http://127.0.0.1:1") as [agent], visiting(agent.url) as visit:
        await visit.shows("#tiles", r"Running images\s+Unknown")
        reason = "These nodes do not report their containers: node-a."
        assert reason in await skvaller(agent, "images", "--at-risk")
        assert "`" not in await visit.shows("#cover-notes", f"{reason} Run skvaller doctor there")
        await visit.look(screenshots, "cover-unknown")
        await visit.page.click("text=outage check incomplete")
        await visit.shows("#running", f"the containers of 1 node are unknown.*{reason}")


async def test_an_image_that_no_node_has_is_at_risk_while_its_registry_is_down(tmp_path, screenshots, monkeypatch):
    monkeypatch.setattr(scene, "ENVIRONMENT_PREFIX", "NO_SUCH_PREFIX_")  # so that the agents get these settings
    monkeypatch.setenv("SKVALLER_PREFETCH_COPIES", "2")
    monkeypatch.setenv("SKVALLER_PREFETCH_COPIES_IMAGES", f"{REPOSITORY}:{TAG}")
    async with (
        serving(PlainTextResponse("", 503)) as registry,
        running_agents(["node-a", "node-b"], tmp_path, registry) as (agent, _),
        visiting(agent.url) as visit,
        aiohttp.ClientSession() as session,
    ):
        await visit.shows("#tiles", "0 of 1")
        await session.head(f"{agent.url}/v2/{REPOSITORY.name}/manifests/{TAG}?ns={REPOSITORY.registry}")
        await visit.shows("#problems", f"{REPOSITORY.registry} has been down")
        await visit.page.click("#tiles >> text=1 at risk")
        shown = await visit.shows("#running", "Wait until the registry answers")
        printed = await skvaller(agent, "images", "--at-risk")
        assert "Wait until the registry answers" in printed
        assert "being made" not in shown + printed
        await visit.look(screenshots, "cover-outage")


async def cluster(lab, tmp_path, count):
    """Return the agents of new nodes with containerd, whose pages take `TOKEN`, and an image in their registry."""
    registry = await lab.add_registry("registry.test")
    nodes = await lab.add_nodes(count)
    (tmp_path / "token").write_text(TOKEN)
    (tmp_path / "token").chmod(0o600)
    agents = await start_agents(nodes, registry, extra=("--page-token-file", str(tmp_path / "token")))
    await publish_pause(registry, tmp_path / "pause")
    return agents, await registry.publish("team/app:1", [1000])


async def check(agent):
    """Return the exit code and the output of the outage check, without the marks of commands."""
    try:
        return 0, (await agent.command("images", "--at-risk")).replace("`", "")
    except CommandError as error:
        return int(re.search(r"exit status (\d+)", str(error))[1]), str(error).replace("`", "")


async def test_the_only_holder_of_an_image_loses_its_containerd_its_agent_and_its_power(lab, tmp_path, screenshots):
    (holder, other, restarted), app = await cluster(lab, tmp_path, 3)
    node = holder.node
    row = f"#running tr:has-text('{app.name}') td.why"
    await node.pull(app.name, via="cri")

    async def agrees(text, code):
        """Wait for a verdict, which must be in the command's output too."""
        shown = await visit.shows(row, text)
        reason = await visit.text(f"{row} b")
        got, printed = await check(other)
        assert (got, reason in printed, f"> {shown.removeprefix(reason).strip()}" in printed) == (code, True, True), (
            printed
        )
        return printed

    async with pod(node, "one") as one, visiting(f"http://{other.node.address}:29995", "images", token=TOKEN) as visit:
        await create_container(node, one, app.name)
        await agrees("only one node.*Prefetch it on a second node", 0)

        await node.containerd.stop()
        assert "all healthy" not in await visit.shows("#tiles", f"{node.name} without runtime.*outage check incomplete")
        note = f"These nodes could not be checked: {node.name}."
        assert note in await agrees("could not be checked", 3)
        await visit.shows("#cover-notes", note)
        assert f"containerd does not respond on {node.name}." in await other.command("status")
        await visit.look(screenshots, "containerd-stopped")
        await node.start()
        await visit.shows("#tiles", "all healthy.*work in an outage(?!;| for now)")

        await holder.process.stop()
        await visit.shows("#tiles", f"{node.name} stopped.*0 of 1.*1 at risk")
        await agrees("Only nodes whose agent has stopped run the image", 1)
        await visit.look(screenshots, "agent-stopped")

        async def remembers():
            return "agent stopped" in (await check(restarted))[1]

        await restarted.process.stop()
        await restarted.start()
        await until(remembers)

        await drop(node)
        await visit.shows("#tiles", "nothing to check")
        assert (await check(other))[0] == 0


async def test_the_cover_of_containers_on_containerd_is_that_of_the_command(lab, tmp_path, screenshots):
    agents, app = await cluster(lab, tmp_path, 2)
    runner, holder = (each.node for each in agents)
    await runner.pull(app.name, via="cri")
    await holder.pull(app.name, via="cri")
    async with pod(runner, "one") as one, visiting(f"http://{holder.address}:29995", token=TOKEN) as visit:
        await create_container(runner, one, app.name)
        await visit.page.click("#tab-images")
        await visit.shows("#running", f"{app.name}.*\t{runner.name}\t{runner.name}, {holder.name}\tCan be pulled\\.")
        await visit.shows("#tiles", "work in an outage(?!;| for now)")
        summary = await visit.page.locator("#running .about").first.inner_text()
        assert summary in await agents[1].command("images", "--at-risk")
        await visit.look(screenshots, "containerd-covered")

        # Only a node whose kill switch is set has the image now, and that one serves nothing.
        await holder.remove(app.name)
        await holder.collect_garbage()
        await agents[0].command("mirroring", "off", f"--secret-file={runner.directory}/secret")
        await visit.shows("#tiles", "at risk")
        reason = await visit.shows(f"#running tr:has-text('{app.name}') .error", "Mirroring is switched off")
        with pytest.raises(CommandError) as printed:
            await agents[1].command("images", "--at-risk")
        assert reason in str(printed.value)
        await visit.look(screenshots, "containerd-at-risk")
