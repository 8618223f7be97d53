"""The focus stays where the user goes on, and the address leads to a view."""

import re

from mirror.commands.demo.scene import running_agents
from tests.page.browser import visiting
from tests.page.thousand import simulated_agent, thousand
from tests.support.running_images import Scene
from tests.support.serving import serving

FOCUSED = "document.activeElement.id || document.activeElement.className"


async def test_the_focus_starts_at_the_top_and_returns_to_the_search_box(tmp_path):
    async with thousand(tmp_path, 3) as url, visiting(url, "cluster") as visit:
        await visit.page.keyboard.press("Tab")
        assert await visit.page.evaluate(FOCUSED) == "skip"
        await visit.find("library")
        assert not re.search(r"\b1 nodes", await visit.shows("#found", r"\b1 node\b"))
        await visit.page.press(".choices button", "Enter")
        await visit.shows("#found", "Manifest")
        assert await visit.page.evaluate(FOCUSED) == "what"
        await visit.page.press("#clear", "Enter")
        assert (await visit.page.evaluate(FOCUSED), await visit.text("#result")) == ("what", "")


async def test_the_address_selects_the_view_and_needs_no_last_slash(tmp_path):
    async with running_agents(["node-a"], tmp_path, "http://127.0.0.1:1") as [agent], visiting(agent.url) as visit:
        await visit.page.goto(f"{agent.url}/-/#pulls")
        await visit.until("!document.getElementById('view-pulls').hidden")
        await visit.page.goto(f"{agent.url}/-#settings")
        assert "`" not in await visit.shows("#setting-list", "secret_file")


async def test_in_a_narrow_window_a_link_or_a_node_brings_its_result_into_view(tmp_path):
    scene = Scene()
    scene.add("holder", [key for number in range(8) for key in scene.build(f"r.test/app:{number}").running()])
    app = simulated_agent(tmp_path, 12, running=scene)
    async with serving(app) as url, visiting(url, width=390, height=600) as visit:
        await visit.page.click("#tiles > div:has-text('Running images') a")
        await visit.until(f"({FOCUSED}) === 'running'")
        assert await visit.is_in_view("#running h2")
        assert await visit.is_in_view("#running tbody tr:first-child .name")

        await visit.page.click("#tab-cluster")
        await visit.page.click("#map", position={"x": 40, "y": 40})
        assert await visit.page.evaluate(FOCUSED) == "node-detail"
        assert await visit.is_in_view("#node-detail")

        await visit.page.press("#map", "ArrowDown")
        assert await visit.page.evaluate(FOCUSED) == "map"
        await visit.page.keyboard.press("Enter")
        assert await visit.page.evaluate(FOCUSED) == "node-detail"
        assert await visit.is_in_view("#node-detail")
