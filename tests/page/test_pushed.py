"""Pushed images on the live page."""

import re
from pathlib import Path
from unittest.mock import Mock

from mirror.commands.demo.client import pull
from mirror.commands.demo.scene import LOADED, TAG, knows_loaded, load, running_agents
from tests.page.browser import visiting
from tests.page.commands import skvaller
from tests.waiting import until


async def test_a_loaded_image_is_listed_with_its_copies(tmp_path: Path, screenshots: Path | None) -> None:
    async with running_agents(["node-a", "node-b"], tmp_path, "http://127.0.0.1:1", push=True) as (one, other):
        await load(one, tmp_path / "image")
        async with visiting(other.url) as visit:
            await visit.until("document.querySelector('#tab-images').click() || document.querySelector('#pushed td')")
            for text in (str(LOADED), "2 of 2", "node-a, node-b", "never"):
                await visit.until(f"document.querySelector('#pushed').textContent.includes('{text}')")
            await visit.look(screenshots, "pushed")


async def test_a_pushed_image_that_a_node_has_pulled_has_the_same_nodes_and_size_everywhere(tmp_path, screenshots):
    names = ["node-a", "node-b", "node-c", "node-d"]
    async with running_agents(names, tmp_path, "http://127.0.0.1:1", push=True) as agents:
        await load(agents[0], tmp_path / "image")
        async with visiting(agents[0].url, "images") as visit:
            await visit.shows("#pushed", "3 of 3")
            _, _, size, _, holders, *_ = await visit.page.locator("#pushed td").all_inner_texts()
        [puller] = [each for each in agents if each.name not in holders]
        await knows_loaded(puller)
        await pull(puller.url, LOADED, TAG, Mock())

        async def is_listed():
            return re.search(f"{size} +4 ", await skvaller(puller, "images", "--all"))

        await until(is_listed)
        async with visiting(puller.url) as visit:
            await visit.find("hello")
            await visit.shows("#found", f"4 nodes.*Pushed copies\\s+{holders}")
            await visit.page.click("text=Show objects")
            await visit.shows("#explained", r"(\t3\tlocal store.*){3}")
            sizes = await visit.page.locator("#explained td[data-head=Size]").all_inner_texts()
            assert f"{sum(int(each.removesuffix(' B')) for each in sizes)} B" == size
            await visit.page.click("#tab-images")
            await visit.shows("#image-list", "No node has")
            await visit.page.fill("#image-text", puller.name)
            await visit.shows("#pushed", f"{size}\t3 of 3\t{holders}")
            await visit.look(screenshots, "pushed-and-pulled")


async def test_a_problem_of_the_pushed_images_is_that_of_the_command(tmp_path):
    async with running_agents(["node-a", "node-b"], tmp_path, "http://127.0.0.1:1", push=True) as (one, other):
        await load(one, tmp_path / "image")
        await skvaller(other, "drain", "--secret-file", other.secret_file, "--timeout", "1s")
        async with visiting(one.url, "images") as visit:
            assert await visit.shows("#pushed .error", "node") in await skvaller(one, "images")
