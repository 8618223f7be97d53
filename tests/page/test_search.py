"""A search names the holders beside its box and follows them. Searches and filters match what is on screen."""

import json
import re
from dataclasses import replace

import pytest

from gossip import Status
from mirror.commands.demo.image_builder import build_image
from mirror.commands.demo.scene import LOADED, TAG, load, running_agents
from mirror.core.oci import Digest
from mirror.core.registry_state import RegistryState
from mirror.p2p.cluster.keys import incomplete_key
from tests.page import thousand as simulation
from tests.page.browser import visiting
from tests.page.commands import skvaller
from tests.page.thousand import simulated_agent, thousand
from tests.support.pull_history import History, digest
from tests.support.running_images import add_member
from tests.support.serving import serving

SNAPSHOT = "registry.example.com/shop:1.0-SNAPSHOT"
LISTED = "[...document.querySelectorAll('#image-list td button')].map((each) => each.innerText.split(/[/:]/)[2])"
PAINTED = """() => {
    const painted = new Map();
    const { fillText } = CanvasRenderingContext2D.prototype;
    CanvasRenderingContext2D.prototype.fillText = function (text) {
        if (this.font.includes("13px")) painted.set(text, this.globalAlpha === 1);
    };
    document.getElementById("map").dispatchEvent(new Event("blur"));
    CanvasRenderingContext2D.prototype.fillText = fillText;
    return Object.fromEntries(painted);
}"""
"""Redraws the map, and returns for each name on a card whether it is lit."""


async def test_a_pushed_image_is_found_with_its_holders_and_the_result_follows_them(tmp_path, screenshots):
    names = ["node-a", "node-b", "node-c", "node-d"]
    async with running_agents(names, tmp_path, "http://127.0.0.1:1", push=True) as agents:
        await load(agents[0], tmp_path / "image")
        async with visiting(agents[0].url, "images") as visit:
            await visit.shows("#pushed", "3 of 3")
            _, short_digest, _, _, listed, *_ = await visit.page.locator("#pushed td").all_inner_texts()
        holders = listed.split(", ")
        [other] = [each for each in agents if each.name not in holders]

        async with visiting(other.url) as visit:
            for what in ("hello", f"{LOADED}:{TAG}", short_digest, short_digest.removeprefix("sha256:")):
                await visit.find(what)
                await visit.shows("#found", f"3 nodes: {listed}")
                found = json.loads(await skvaller(other, "find", what, "--json"))
                assert [each["name"] for each in found["holders"]] == holders
            assert f"keep the pushed copies: {listed}" in await skvaller(other, "find", "hello")

            await visit.find("hello")
            await visit.page.click("text=Show objects")
            assert "registry" not in await visit.shows("#explained", "layer.*\t3\tpushed copy")
            await visit.look(screenshots, "found-pushed")

            await next(each for each in agents if each.name == holders[-1]).stop()
            await visit.until(f"!document.getElementById('found').innerText.includes('{holders[-1]}')")
            assert holders[0] in await visit.text("#found")


@pytest.mark.parametrize("width", [375, 900, 1360])
async def test_the_answer_is_beside_the_search_box(tmp_path, width):
    async with thousand(tmp_path, 12) as url, visiting(url, width=width) as visit:
        await visit.shows("#zones", "alive")
        for what, answer, is_lit in (("nginx", "node-0000", True), ("nothing", "No node is known to have it", False)):
            await visit.find(what)
            await visit.shows("#found", answer)
            box, found = [await visit.page.locator(each).bounding_box() for each in ("#what", "#found")]
            assert 0 < found["y"] - box["y"] < 2 * box["height"]
            assert await visit.is_in_view("#found")
            assert any((await visit.page.evaluate(PAINTED)).values()) == is_lit


@pytest.mark.parametrize(
    "pattern", ["gke-prod-default-pool-1a2b3c4d-x{:03}", "ip-10-0-1-{}.eu-west-1.compute.internal"]
)
async def test_holders_with_long_names_are_named_and_so_is_a_node_without_layers(
    tmp_path, screenshots, monkeypatch, pattern
):
    monkeypatch.setattr(simulation, "NAME", pattern)
    node = simulation.simulated_node(6)
    keys = simulation.image_keys("python:3.12")
    add_member(node, pattern.format(77), [*keys[:2], incomplete_key(Digest.of(b"python:3.12 0"))])
    add_member(node, pattern.format(78), keys)
    monkeypatch.setattr(simulation, "simulated_node", lambda *_: node)
    async with thousand(tmp_path) as url, visiting(url) as visit:
        await visit.find("python:3.12")
        shown = await visit.shows("#found", f"Without layers\\s+{pattern.format(77)}, which cannot serve it")
        answer = await (await visit.page.request.get(f"{url}/-/api/find?what=python:3.12")).json()
        holders = [each["name"] for each in answer["holders"]]
        assert pattern.format(78) in holders
        assert re.search(r"nodes?: (.*)", shown)[1].split(", ") == holders
        await visit.shows("#zones", "have it")
        cards = await visit.page.evaluate(PAINTED)
        assert (len(cards), sum(cards.values())) == (8, len(holders)), cards
        await visit.look(screenshots, f"found-{pattern[:2]}")


async def test_searches_and_the_filter_of_images_ignore_letter_case(tmp_path, monkeypatch):
    monkeypatch.setattr(simulation, "IMAGES", (SNAPSHOT, "python:3.12"))
    digits = Digest.of(b"python:3.12 0").hex
    async with thousand(tmp_path, 12) as url, visiting(url) as visit:
        for what, text in (
            ("Python", "python:3.12"),
            ("snapshot", SNAPSHOT),
            (digits, digits),
            (digits[:12].upper(), digits),
        ):
            await visit.find(what)
            await visit.shows("#found", f"{text}.*nodes: node-")

        jobs = [{"image": each, "state": "done", "seconds": 1, "sources": ["command"]} for each in simulation.IMAGES]
        same = {"size": 1, "holders": ["node-a"], "copies_wanted": 1, "pushed_at": 0, "digest": f"sha256:{'0' * 64}"}
        pushed = [same | {"name": each} for each in simulation.IMAGES]
        view = {"images": pushed, "now": 0, "problems": []}
        await visit.page.route("**/api/prefetch*", lambda route: route.fulfill(json={"here": jobs, "nodes": []}))
        await visit.page.route("**/api/pushed*", lambda route: route.fulfill(json=view))
        await visit.page.click("#tab-images")
        for text, kept, dropped in (("1.0-SNAPSHOT", SNAPSHOT, "python"), ("PYTHON", "python", SNAPSHOT)):
            await visit.page.fill("#image-text", text)
            for table in ("#image-list", "#pushed", "#prefetching"):
                assert dropped not in await visit.shows(table, kept)
        await visit.page.fill("#image-text", digits[:12])
        assert SNAPSHOT not in await visit.shows("#image-list", "python")


async def test_the_filter_of_images_finds_the_tags_of_a_node(tmp_path, monkeypatch):
    node = simulation.simulated_node(1)
    add_member(node, "Worker-7", [*simulation.image_keys("redis:7"), *simulation.image_keys("python:3")])
    add_member(node, "worker-8", simulation.image_keys("redis:7"))
    monkeypatch.setattr(simulation, "simulated_node", lambda *_: node)
    cases = {"worker-7": "python redis", "WORKER-8": "redis", "worker python": "python", "node-0000": "nginx"}
    async with thousand(tmp_path) as url, visiting(url, "images") as visit:
        for text, names in cases.items():
            await visit.page.fill("#image-text", text)
            await visit.until(f"{LISTED}.sort().join(' ') === '{names}'")


async def test_a_search_keeps_a_dead_node_readable_and_survives_a_reload(tmp_path, screenshots, monkeypatch):
    node = simulation.simulated_node(1)
    simulation.learn(node, "idle", "")
    dead = replace(simulation.learn(node, "dead", ""), status=Status.DOWN)
    node._replica.membership.learn(dead, 0.0, witnessed=True)
    monkeypatch.setattr(simulation, "simulated_node", lambda *_: node)
    async with thousand(tmp_path) as url, visiting(url) as visit:
        await visit.find("library/nginx:1.27")
        await visit.page.reload()
        await visit.shows("#found", "1 node: node-0000")
        await visit.shows("#zones", "have it")
        assert await visit.page.input_value("#what") == "library/nginx:1.27"
        assert await visit.page.evaluate(PAINTED) == {"node-0000": True, "dead": True, "idle": False}
        await visit.look(screenshots, "found-dead")
        await visit.page.click("#clear")
        assert visit.page.url.endswith("#cluster")


async def test_the_objects_follow_a_tag_that_moves(tmp_path):
    async with running_agents(["node-a"], tmp_path, "http://127.0.0.1:1", push=True) as [agent]:
        await load(agent, tmp_path / "old")
        async with visiting(agent.url) as visit:
            await visit.find("hello")
            await visit.page.click("text=Show objects")
            old = re.search(r"sha256:\w+", await visit.shows("#explained", "layer"))[0]
            build_image(tmp_path / "new", str(TAG), {"amd64": [[("hello.txt", b"Another text.")]]})
            await skvaller(
                agent, "load", tmp_path / "new", "--name", f"{LOADED}:{TAG}", "--secret-file", agent.secret_file
            )
            new = re.search(r"sha256:\w{12}", await visit.shows("#found", f"sha256:(?!{old[7:]})"))[0]
            assert old not in await visit.shows("#explained", new)


async def test_the_filter_of_pulls_matches_the_words_on_screen(tmp_path):
    node = History(RegistryState.UP)
    node.source = "store"
    node.start("Kept", "one")
    node.blob("one")
    node.now += 100
    node.source = "peer"
    node.report(RegistryState.DOWN)
    node.start("lost", "two")
    node.blob("two", 503)
    async with serving(simulated_agent(tmp_path, 3, journal=node.journal)) as url, visiting(url, "pulls") as visit:
        await visit.shows("#pull-list", "app:lost.*app:Kept")
        cases = {"Local Store": "Kept", "FAILED": "lost", "kept": "Kept", digest("two").hex: "lost"}
        for text, tag in cases.items():
            await visit.page.fill("#pull-text", text)
            assert re.findall(r"app:(\w+)", await visit.text("#pull-list")) == [tag], text
        await visit.page.fill("#pull-text", "aside")
        assert await visit.text("#pull-list") == "No matching pulls."
