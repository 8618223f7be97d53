"""The live page in a real browser: ten real agents that pull, and a thousand simulated ones."""

import asyncio
import re
import sys
from collections import Counter
from pathlib import Path

import aiohttp
import pytest
from starlette.middleware import Middleware

from mirror.commands.demo import scene
from mirror.commands.demo.client import pull
from mirror.commands.demo.scene import REPOSITORY, TAG, Agent, DemoRegistry, build_demo_image, prefetch, running_agents
from mirror.core.budget import Budget
from mirror.core.disk import DiskGuard
from mirror.core.http_server.listener import HttpServer
from mirror.core.http_server.tls_transport import ONLY_PLAIN
from mirror.core.observability.metrics import Metrics
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from tests.integration.agents import all_see
from tests.page.browser import Visit, visiting
from tests.page.slow_registry import Throttled, make_layer
from tests.page.thousand import simulated_agent, thousand
from tests.support.ports import free_port
from tests.support.serving import HOST, serving
from tests.support.unwatched import Unwatched

AGENTS = 10
ZONES = ("zone-a", "zone-b", "zone-c")
SLOW_BYTES, SLOW_S = 16 * 1024, 0.25
"""A slow client reads this much and then pauses this long, so that its transfers stay visible."""
LAYER_BYTES = 128 * 1024 * 1024
REGISTRY_S = 0.5
"""The slow registry's pause after each chunk of up to 1 MB. A layer then takes a minute, and no peer seems slow."""
MANY = 1000


async def read_layer(agent: Agent, digest: str, pause_s: float = 0.0) -> None:
    """Pull a layer. A pause after each chunk imitates a busy runtime."""
    path = f"{agent.url}/v2/{REPOSITORY.name}/blobs/{digest}?ns={REPOSITORY.registry}"
    async with aiohttp.ClientSession(read_bufsize=SLOW_BYTES) as session, session.get(path) as response:
        while await response.content.read(SLOW_BYTES):
            await asyncio.sleep(pause_s)


@pytest.mark.timeout(400)
async def test_ten_agents_that_pull_are_seen_in_every_view(
    tmp_path: Path, screenshots: Path | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scene, "START_TIMEOUT_S", 180.0)  # ten interpreters on a busy machine
    await asyncio.to_thread(build_demo_image, tmp_path / "registry")
    names = [f"node-{number}" for number in range(AGENTS)]
    async with (
        DemoRegistry(tmp_path / "registry") as registry,
        running_agents(names, tmp_path, registry.url, ZONES) as agents,
        asyncio.TaskGroup() as tasks,
    ):
        fetched = await pull(agents[0].url, REPOSITORY, TAG, Unwatched())
        layers = [each for each in fetched if each.size > 1_000_000]
        digests = [each.digest for each in fetched]
        await all_see(agents[1:4], digests, agents[0].name)
        for agent in agents[1:4]:
            await pull(agent.url, REPOSITORY, TAG, Unwatched())
        await all_see([agents[1]], digests, *(agent.name for agent in agents[:4]))
        await _see_cluster_and_find(agents[1].url, screenshots)
        await _see_image_and_savings(agents[9].url, sum(each.size for each in fetched), screenshots)
        await prefetch(agents[0], agents[8])
        await _see_prefetching(agents[1].url, screenshots)
        slow = [tasks.create_task(read_layer(agents[4], str(layer.digest), SLOW_S)) for layer in layers[:3]]
        await _see_transfers(agents[4].url, screenshots)
        async with visiting(agents[4].url) as visit:
            await visit.shows("#latest-pulls", "\trunning\t")
            for task in slow:
                task.cancel()
            await visit.shows("#latest-pulls", "\taborted\t")
        await _see_pulls_gossip_and_settings(agents[1].url, screenshots)


async def _see_cluster_and_find(url: str, screenshots: Path | None) -> None:
    async with visiting(url) as visit:
        assert "node-1" in await visit.text("#who")
        await visit.shows("#tiles", "all healthy")
        await visit.until("document.querySelectorAll('#latest-pulls tbody tr').length === 1")
        assert re.match(rf"{REPOSITORY}:{TAG}\t.*\tpeer\t[1-9][0-9.]* MB\t", await visit.text("#latest-pulls tbody"))
        zones = await visit.shows("#zones", "alive")
        assert all(zone in zones for zone in ZONES)
        await visit.page.keyboard.press("/")
        await visit.page.keyboard.type("demo")
        await visit.page.keyboard.press("Enter")
        await visit.shows("#found", "4 nodes: node-1, node-0, node-2, node-3")
        await visit.page.click("text=Show objects")
        await visit.until("document.querySelectorAll('#explained tbody tr').length >= 8")
        assert "this node has it" in await visit.text("#explained")
        await visit.page.focus("#map")
        await visit.page.keyboard.press("ArrowRight")
        assert "this node" in await visit.text("#node-detail")
        await visit.page.keyboard.press("ArrowRight")
        assert "this node" not in await visit.text("#node-detail")
        await visit.look(screenshots, "ten-cluster")


async def _see_image_and_savings(url: str, size: int, screenshots: Path | None) -> None:
    """Check the page of a node that does not have the image, and has saved nothing itself."""
    async with visiting(url, "images") as visit:
        await visit.until("/B\\s+4\\s+3$/.test(document.getElementById('image-list').innerText.trim())")
        await visit.until("document.querySelector('#image-list .bar > i').style.width === '40%'")
        shown = (await visit.text("#image-list tbody")).split("\t")
        assert shown[0] == f"{REPOSITORY}:{TAG}"
        assert float(shown[1].removesuffix(" MB")) == pytest.approx(size / 1e6, abs=1)
        await visit.until("document.getElementById('tiles').innerText.includes('3 of 4 manifests')")
        here, cluster = (await visit.page.locator("#tiles dd").all_inner_texts())[1:3]
        assert here.split("\n")[0].strip() == "0 B"
        assert float(cluster.partition(" MB")[0]) == pytest.approx(3 * size / 1e6, rel=0.02)
        await visit.look(screenshots, "ten-images")


async def _see_prefetching(url: str, screenshots: Path | None) -> None:
    """Check the page of a node that neither prefetches the image nor started the prefetch."""
    async with visiting(url, "images") as visit:
        await visit.until("document.getElementById('prefetching').innerText.includes('1 of 1 prefetch job done')")
        assert f"{REPOSITORY}:{TAG}" in await visit.text("#prefetching")
        assert "node-8\tdone" in await visit.text("#prefetching")
        await visit.look(screenshots, "ten-prefetching")


async def _see_transfers(url: str, screenshots: Path | None) -> None:
    async with visiting(url, "transfers") as visit:
        await visit.until("document.querySelectorAll('#transfer-tree .tree').length >= 3")
        await visit.until("/[1-9][0-9.]* [kM]?B\\/s/.test(document.getElementById('transfer-tree').innerText)")
        await visit.until("/now\\s+[1-9][0-9.]* [kM]?B\\/s/.test(document.getElementById('tiles').innerText)")
        tree = await visit.text("#transfer-tree")
        assert "runtime of this node" in tree
        assert "from node-" in tree
        await visit.look(screenshots, "ten-transfers")


async def _see_pulls_gossip_and_settings(url: str, screenshots: Path | None) -> None:
    async with visiting(url, "pulls") as visit:
        await visit.until("document.querySelectorAll('#pull-list .badge').length >= 8")
        pulls = await visit.text("#pull-list")
        assert "not in the store" in pulls
        assert "node-0" in pulls
        await visit.look(screenshots, "ten-pulls")
        await visit.page.fill("#pull-text", "no such thing")
        await visit.until("document.querySelectorAll('#pull-list .badge').length === 0")
        await visit.page.click("#tab-gossip")
        await visit.until("document.querySelectorAll('#counters tbody tr').length > 10")
        await visit.look(screenshots, "ten-gossip")
        await visit.page.keyboard.press("6")
        await visit.until("document.getElementById('setting-list').innerText.includes('secret_file')")
        settings = (await visit.text("#setting-list")).splitlines()
        assert any(line.startswith("secret_file\tset\t") for line in settings)
        await visit.look(screenshots, "ten-settings")


async def leader_of(agents: list[Agent]) -> Agent:
    """Wait for an agent that uploads an object to several nodes while it downloads it from the registry."""
    async with aiohttp.ClientSession() as session, asyncio.timeout(60):
        while True:
            for agent in agents:
                async with session.get(f"{agent.url}/-/api/transfers") as response:
                    transfers = await response.json()
                readers = Counter(each["digest"] for each in transfers["answers"] if each["face"] == "peer")
                fetching = {each["digest"] for each in transfers["fetching"] if each["givers"] == ["upstream"]}
                if any(count >= 2 and digest in fetching for digest, count in readers.items()):
                    return agent


@pytest.mark.timeout(400)
async def test_a_herd_of_ten_is_watched_as_a_tree(
    tmp_path: Path, screenshots: Path | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scene, "START_TIMEOUT_S", 180.0)
    digest = await asyncio.to_thread(make_layer, tmp_path / "registry", LAYER_BYTES)
    layout = OciLayout(tmp_path / "registry", sys.maxsize, guard=DiskGuard())
    slow = Middleware(Throttled, pause_s=REGISTRY_S)
    registry = create_registry(layout, Metrics().listener("upstream"), [slow], itself=REPOSITORY.registry)
    names = [f"node-{number}" for number in range(AGENTS)]
    async with (
        serving(registry) as url,
        running_agents(names, tmp_path, url, ZONES) as agents,
        asyncio.TaskGroup() as tasks,
    ):
        pulls = [tasks.create_task(read_layer(agent, digest)) for agent in agents]
        leader = await leader_of(agents)
        async with visiting(leader.url, "transfers") as visit:
            await visit.until("/node-\\d\\s+shared download/.test(document.getElementById('transfer-tree').innerText)")
            await visit.look(screenshots, "herd-transfers")
            tree = await visit.text("#transfer-tree")
            assert "the registry" in tree
            assert f"{leader.name} fetches" in tree
            rates = r"/now\s+[1-9][0-9.]* [kM]B\/s\s+[1-9][0-9.]* [kM]B\/s to other nodes/"
            await visit.until(f"{rates}.test(document.getElementById('tiles').innerText)")
            await _see_whole_herd(visit, names, digest)
            await visit.look(screenshots, "herd-whole")
            await _see_pieces(visit, names)
        for each in pulls:
            each.cancel()


async def _see_whole_herd(visit: Visit, names: list[str], digest: str) -> None:
    """Check that all nodes form one tree: one below the registry, and each other one below its source."""
    await visit.page.click(f"#transfer-tree [data-key='{digest}']")
    await visit.until(
        f"[...document.querySelectorAll('#herd li > .flow b')].map(b => b.innerText).sort() == '{','.join(names)}'"
        " && document.querySelectorAll('#herd-nodes > ul > li').length === 1"
        " && document.querySelectorAll('#herd .badge.upstream').length === 1"
    )
    await visit.until("/[1-9][0-9.]* [kM]?B\\/s/.test(document.getElementById('herd').innerText)")
    await visit.page.evaluate("document.querySelector('#herd-nodes ul').dataset.stale = 'yes'")
    await visit.until("!document.querySelector('#herd [data-stale]')")  # the tree is redrawn
    assert await visit.page.evaluate("document.activeElement.dataset.key") == "close"


async def _see_pieces(visit: Visit, names: list[str]) -> None:
    """Ten nodes form a chain, so edit the agent's response to look like that in a large zone."""

    async def in_pieces(route):
        await route.fulfill(json=herd)

    async with visit.page.expect_response("**/herd?*") as asked:
        pass
    herd = await (await asked.value).json()
    herd["nodes"][0]["in_pieces"] = names[1:3]
    await visit.page.route("**/herd?*", in_pieces)
    await visit.until(f"document.getElementById('herd').innerText.includes('in pieces from {names[1]}, {names[2]}')")


async def _relative_cost(visit: Visit, action: str) -> float:
    """Compare a JavaScript function with laying out a table of 3,000 rows. The two take turns, and medians count."""
    return await visit.page.evaluate(
        """() => {
            const action = ACTION;
            const layOutTable = () => {
                const table = document.body.appendChild(document.createElement("table"));
                table.innerHTML = "<tr><td>name<td>size<td>nodes".repeat(3000);
                table.getBoundingClientRect();
                table.remove();
            };
            const times = [[], []];
            for (let turn = 0; turn < 8; turn += 1) {
                [action, layOutTable].forEach((work, side) => {
                    const began = performance.now();
                    work(turn);
                    document.body.getBoundingClientRect();
                    times[side].push(performance.now() - began);
                });
            }
            const [ours, baseline] = times.map((each) => each.sort((a, b) => a - b)[4]);
            return ours / baseline;
        }""".replace("ACTION", action)
    )


async def test_a_thousand_nodes_stay_usable(tmp_path: Path, screenshots: Path | None) -> None:
    async with thousand(tmp_path, MANY) as url, visiting(url) as visit:
        await visit.until("document.getElementById('zones').innerText.includes('of 334')")
        await visit.look(screenshots, "thousand")
        await visit.page.fill("#what", "redis:7.4")
        await visit.page.press("#what", "Enter")
        await visit.until("document.getElementById('found').innerText.includes('nodes')")
        await visit.look(screenshots, "thousand-found")
        await visit.page.focus("#map")
        step = """(turn) => {
            const key = new KeyboardEvent("keydown", { key: turn % 2 ? "ArrowDown" : "ArrowRight" });
            document.getElementById("map").dispatchEvent(key);
        }"""
        assert await _relative_cost(visit, step) < 1, "a step on the map is slow"
        assert "node-" in await visit.text("#node-detail")


async def test_thousands_of_images_are_searched_sorted_and_browsed(tmp_path: Path, screenshots: Path | None) -> None:
    first = "document.querySelector('#image-list tbody tr').innerText"
    async with thousand(tmp_path, MANY, services=3000) as url, visiting(url, "images") as visit:
        await visit.until("document.getElementById('image-pages').innerText.includes('1 to 100 of 3,006 images')")
        assert "nginx:1.27" in await visit.page.evaluate(first), "what most nodes have comes first"
        await visit.until("!document.getElementById('image-list').innerText.includes('\\u2013')")  # all sizes are known
        filled = await visit.page.evaluate("document.querySelector('#image-list .bar > i').style.width")
        assert 80 < float(filled.removesuffix("%")) < 95, "the part of the nodes that have it"
        await visit.look(screenshots, "thousand-images")

        await visit.page.focus("#image-list [data-key='sort-Size']")
        await visit.page.keyboard.press("Enter")
        assert "2.7 GB" in await visit.page.evaluate(first)
        await visit.page.keyboard.press("Enter")
        assert "kB" in await visit.page.evaluate(first), "the smallest; the button kept the focus"
        assert await visit.page.get_attribute("#image-list th:nth-child(2)", "aria-sort") == "ascending"

        await visit.page.click("text=Next")
        assert "101 to 200" in await visit.text("#image-pages")
        search = """(turn) => {
            const text = document.getElementById("image-text");
            text.value = ["t", "te", "team-07", "team-07 SERVICE-1"][turn % 4];
            text.dispatchEvent(new Event("input", { bubbles: true }));
        }"""
        assert await _relative_cost(visit, search) < 1, "a search is slow"
        assert await visit.page.locator("#image-list tbody tr").count() == 25
        await visit.page.click("#image-list tbody button")
        await visit.until("/service-1.*On/s.test(document.getElementById('found').innerText)")


async def test_untrusted_names_are_shown_as_text_and_never_as_markup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    evil = "<img src=x onerror=document.title='owned'>"
    monkeypatch.setattr("tests.page.thousand.ZONES", ("eu-west-1a", evil))
    async with thousand(tmp_path, 4) as url, visiting(url) as visit:
        await visit.until("document.getElementById('zones').innerText.includes('onerror')")
        assert await visit.page.title() != "owned"
        assert await visit.page.locator("#zones img").count() == 0


async def test_long_names_fit(tmp_path: Path, screenshots: Path | None, monkeypatch: pytest.MonkeyPatch) -> None:
    image = f"registry.{'very-' * 10}long.example.com/{'deeply/nested/' * 8}{'name' * 10}:{'1.2.3-rc' * 10}"
    monkeypatch.setattr("tests.page.thousand.ZONES", ("x" * 100, "Zone with words " * 8))
    monkeypatch.setattr("tests.page.thousand.IMAGES", (image, "busybox:1"))
    monkeypatch.setattr("tests.page.thousand.NAME", f"ip-10-0-0-1.{'subdomain.' * 12}internal-{{:04}}")
    async with thousand(tmp_path, 5) as url, visiting(url, "images") as visit:
        await visit.until("document.querySelectorAll('#image-list tbody tr').length === 2")
        await visit.look(screenshots, "long-images")
        await visit.page.click("#image-list tbody button")
        await visit.until("document.getElementById('found').innerText.includes('Manifest')")
        await visit.page.focus("#map")
        await visit.page.keyboard.press("ArrowRight")
        await visit.look(screenshots, "long-cluster")


@pytest.mark.parametrize(
    ("looks", "rate"),
    [
        ([(0, 7)], 0),
        ([(0, 0), (1, 0), (2, 0), (3, 50)], 50),  # the transfer starts
        ([(0, 0), (1, 10), (2, 20), (3, 30)], 10),
        ([(0, 0), (1, 0), (2, 40), (3, 40), (4, 40), (5, 80)], 20),  # in bursts
        ([(0, 50), (1, 100), (2, 100), (3, 100), (4, 100), (5, 100), (6, 100)], 0),  # the transfer has ended
        ([(0, 50), (1, 100), (0, 0), (1, 30)], 30),  # the agent started again
    ],
)
async def test_a_rate_follows_the_recent_samples(tmp_path: Path, looks: list[tuple[int, int]], rate: float) -> None:
    script = """async (looks) => {
        const { Rates } = await import("/-/rates.js");
        const rates = new Rates();
        return looks.map(([at, bytes]) => [rates.of("it", bytes, at), rates.forget()][0]).at(-1);
    }"""
    async with thousand(tmp_path, 1) as url, visiting(url) as visit:
        assert await visit.page.evaluate(script, looks) == pytest.approx(rate)


async def test_throughput_is_stacked_by_source_for_the_last_minute(tmp_path: Path) -> None:
    script = """async (samples) => {
        const { Throughput } = await import("/-/activity.js");
        const [throughput, place] = [new Throughput(), document.createElement("div")];
        for (const [uptime_s, client_bytes] of samples) throughput.note({ uptime_s, client_bytes });
        throughput.show(place);
        const bars = [...place.querySelectorAll("rect")].map((bar) => [bar.classList[0], +bar.getAttribute("height")]);
        return [place.querySelector(".why").textContent, ...bars];
    }"""
    samples = [
        (0, {}),
        (1, {"store": 9000}),
        (99, {"store": 9000}),
        (101, {"store": 9000, "upstream": 200, "peer": 600}),
    ]
    async with thousand(tmp_path, 1) as url, visiting(url) as visit:
        shown = await visit.page.evaluate(script, samples)
        assert shown == ["last minute, peak 400 B/s", ["upstream", 0.25], ["peer", 0.75]]
        assert len(await visit.page.evaluate(script, [*samples, (1, {})])) == 1, "the agent restarted"


async def test_the_page_reports_a_lost_agent_and_reconnects(tmp_path: Path) -> None:
    app = simulated_agent(tmp_path, 3)
    first, second = (
        HttpServer(app, HOST, port, grace_s=1, observer=None, schemes=ONLY_PLAIN, budget=Budget())
        for port in [free_port()] * 2
    )
    first.bind()
    running = asyncio.create_task(first.serve())
    async with visiting(f"http://{HOST}:{first.port}") as visit:
        await visit.until("document.getElementById('link').dataset.link === 'live'")
        first.stop()
        await running
        await visit.until("document.getElementById('link').dataset.link === 'lost'")
        assert "does not answer" in await visit.text("#notice")
        second.bind()
        running = asyncio.create_task(second.serve())
        await visit.until("document.getElementById('link').dataset.link === 'live'")
        assert not await visit.page.is_visible("#notice")
        await visit.until("!document.querySelector('[data-state=old]')")
        visit.expect_failed_requests()
    second.stop()
    await running


async def test_every_view_is_reached_by_keyboard_and_the_theme_by_its_button(tmp_path: Path) -> None:
    async with thousand(tmp_path, 3) as url, visiting(url) as visit:
        for key, view in enumerate(("cluster", "images", "transfers", "pulls", "gossip", "settings"), 1):
            await visit.page.keyboard.press(str(key))
            assert await visit.page.locator(f"#view-{view}").is_visible()
            assert await visit.page.get_attribute(f"#tab-{view}", "aria-selected") == "true"
            assert await visit.page.locator("main > section:not([hidden])").count() == 1
        await visit.page.keyboard.press("ArrowRight")
        assert await visit.page.locator("#view-cluster").is_visible()
        ground = "getComputedStyle(document.body).backgroundColor"
        light = await visit.page.evaluate(ground)
        await visit.page.click("#theme")
        await visit.page.click("#theme")
        assert await visit.page.evaluate(ground) != light
        await visit.page.reload()
        assert "dark" in await visit.text("#theme")


async def test_the_page_has_no_animation_if_the_user_prefers_reduced_motion(tmp_path: Path) -> None:
    moving = "document.getAnimations().length + parseFloat(getComputedStyle(document.querySelector('.bar > i')).{})"
    async with thousand(tmp_path, 3) as url, visiting(url) as visit:
        await visit.until("document.querySelector('.bar > i')")
        assert await visit.page.evaluate(moving.format("transitionDuration")) > 0
        await visit.page.emulate_media(reduced_motion="reduce")
        assert await visit.page.evaluate(moving.format("transitionDuration")) == 0


async def test_the_content_security_policy_forbids_other_origins(tmp_path: Path) -> None:
    async with thousand(tmp_path, 1) as url, aiohttp.ClientSession() as session, session.get(f"{url}/-/") as response:
        policy = response.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert "http" not in policy
        assert "//" not in await response.text(), "nothing in it has another address"


async def test_problems_are_listed_until_they_are_over(tmp_path: Path, screenshots: Path | None) -> None:
    async with DemoRegistry(tmp_path / "registry") as registry:
        stopped = registry.url
    async with running_agents(["node-a"], tmp_path, stopped) as [agent], visiting(agent.url) as visit:
        await visit.until("document.querySelector('#problems').textContent.includes('has no seeds')")
        async with aiohttp.ClientSession() as session:
            await session.head(f"{agent.url}/v2/{REPOSITORY.name}/manifests/{TAG}?ns={REPOSITORY.registry}")
            await visit.until("document.querySelector('#problems').textContent.includes('has been down since')")
            await visit.look(screenshots, "problems")
            for state, shown in (("off", "true"), ("on", "false")):
                async with session.post(f"{agent.url}/-/mirroring?on={state}") as response:
                    assert response.status == 200
                await visit.until(
                    f"document.querySelector('#problems').textContent.includes('kill switch') === {shown}"
                )
