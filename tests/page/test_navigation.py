"""The focus stays where the user goes on, and the address leads to a view."""

import re

from mirror.commands.demo.scene import running_agents
from tests.page.browser import visiting
from tests.page.thousand import thousand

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
