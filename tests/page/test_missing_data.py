"""The page says when its data is loading, failed or old, and several tabs work at once."""

import asyncio
import os
import re
import signal
from unittest.mock import Mock

import pytest
from starlette.responses import JSONResponse, PlainTextResponse

from mirror.admin.api import events
from mirror.admin.api.access import OperatorMiddleware
from mirror.commands.demo.scene import LOADED, load, running_agents
from tests.page.browser import Visit, visiting
from tests.page.thousand import simulated_agent, thousand
from tests.support.serving import serving

TIME = r"\d\d:\d\d:\d\d UTC"
GREEN_PIXELS = """() => {
    const map = document.getElementById("map");
    const copy = new OffscreenCanvas(map.width, map.height).getContext("2d");
    copy.drawImage(map, 0, 0);
    const { data } = copy.getImageData(0, 0, map.width, map.height);
    return data.filter((green, index) => index % 4 === 1 && green > data[index - 1] + 50).length;
}"""
ADVICE = "Only the operator may ask: run it with `sudo`"


class Failing:
    """An agent whose API `routes` are answered by `response`. The route "" stands for all."""

    def __init__(self, app, routes, response):
        self.app, self.routes, self.response = app, routes, response

    async def __call__(self, scope, receive, send):
        is_failing = any(scope.get("path", "").startswith(f"/-/api/{each}") for each in self.routes)
        await (self.response if is_failing else self.app)(scope, receive, send)


async def test_the_figures_of_a_hung_or_ended_agent_are_marked_as_old(tmp_path, screenshots):
    async with (
        running_agents(["node-a"], tmp_path, "http://127.0.0.1:1", push=True) as [agent],
        visiting(agent.url, height=500) as visit,
    ):
        visit.expect_failed_requests()
        await load(agent, tmp_path / "image")
        await visit.find("hello")
        await visit.shows("#found", "1 node")
        await visit.shows("#tiles", "all healthy.* now.*up to date")
        assert await visit.page.evaluate(GREEN_PIXELS)

        os.kill(agent.pid, signal.SIGSTOP)
        try:
            await visit.shows("#notice", f"does not answer. The figures are from {TIME}")
        finally:
            os.kill(agent.pid, signal.SIGKILL)
        await visit.page.mouse.wheel(0, 2000)
        await visit.until("scrollY > 100")
        assert await visit.is_in_view("#notice")
        remarks = await visit.page.locator("#tiles small").all_inner_texts()
        assert all(re.fullmatch(f"as of {TIME}", each) for each in remarks), remarks
        assert " now" not in await visit.text("#tiles")
        assert not await visit.page.evaluate(GREEN_PIXELS)
        await visit.shows("#result", f"Showing the result as of {TIME}.*{LOADED}")
        await visit.look(screenshots, "ended")

        await visit.page.click("text=Show objects")
        await visit.shows("#result", "Could not load the objects")
        await visit.find("other")
        assert str(LOADED) not in await visit.shows("#result", "Could not load the result")
        await visit.page.click("#tab-images")
        assert "No node has" not in await visit.shows("#view-images", "Could not load the tags")
        await visit.look(screenshots, "ended-images")


async def test_a_list_is_loading_until_it_is_known_to_be_empty(tmp_path):
    may_answer = asyncio.Event()

    async def slowly(scope, receive, send):
        await may_answer.wait()
        await JSONResponse({"images": [], "left_out": 0})(scope, receive, send)

    app = Failing(simulated_agent(tmp_path, 3), ["images"], slowly)
    async with serving(app) as url, visiting(url, "images") as visit:
        assert "No node has" not in await visit.shows("#view-images", "Loading the tags")
        may_answer.set()
        assert "Loading the tags" not in await visit.shows("#view-images", "No node has pulled a tag")


async def test_more_tabs_than_a_browser_has_connections_work_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(events, "LISTENERS_MAX", 1)
    async with thousand(tmp_path, 5) as url, visiting(url) as first:
        tabs = [first, *[Visit(await first.page.context.new_page()) for _ in range(7)]]
        for tab in tabs[1:]:
            await tab.page.goto(f"{url}/-/")
        for tab in tabs:
            await tab.find("nginx")
            await tab.shows("#found", "node-0000")
            await tab.shows("#zones", "eu-west-1a")
            assert (await tab.text("#link")).strip() == "live"
        await first.page.close()
        before = await tabs[-1].text("#who")
        await tabs[-1].until(f"document.getElementById('who').innerText !== {before!r}")
        assert (await tabs[-1].text("#link")).strip() == "live"


async def test_a_browser_without_shared_workers_has_its_own_stream(tmp_path):
    async with thousand(tmp_path, 3) as url, visiting(url) as visit:
        await visit.page.add_init_script("delete window.SharedWorker")
        async with visit.page.expect_request("**/api/events*"):
            await visit.page.reload()
        await visit.shows("#zones", "eu-west-1a")
        visit.expect_failed_requests()


@pytest.mark.parametrize(
    "refusal",
    [
        JSONResponse({"error": ADVICE}, 403),
        JSONResponse({"errors": [{"code": "DENIED", "message": ADVICE}]}, 403),
        PlainTextResponse(f"{ADVICE}\n", 401),
    ],
    ids=["api", "oci", "text"],
)
async def test_a_refusal_of_the_first_requests_is_shown_until_it_ends(tmp_path, screenshots, refusal):
    app = Failing(simulated_agent(tmp_path, 3), [""], refusal)
    async with serving(app) as url, visiting(url) as visit:
        visit.expect_failed_requests()
        await visit.shows("#notice", r"^Only the operator may ask: run it with sudo\. The page keeps trying")
        assert await visit.page.locator("#tiles small").all_inner_texts() == ["not loaded"] * 7
        assert "not pulled anything" not in await visit.text("main")
        await visit.look(screenshots, "refused")
        app.routes = []
        await visit.shows("#tiles", "all healthy")
        assert not await visit.page.is_visible("#notice")


async def test_a_user_who_is_not_the_operator_reads_how_to_get_in(tmp_path, monkeypatch):
    monkeypatch.setattr("mirror.admin.api.access.read_user", lambda _request: asyncio.sleep(0, os.geteuid() + 1))
    app = OperatorMiddleware(simulated_agent(tmp_path, 3), observer=Mock(), name="a", secret=None, has_push=False)
    async with serving(app) as url, visiting(url) as visit:
        visit.expect_failed_requests()
        await visit.shows("#notice", "only to root and its own user. Forward the port with kubectl port-forward")


async def test_the_message_of_each_failing_route_is_shown(tmp_path):
    async def failure(scope, receive, send):
        await JSONResponse({"error": f"broken {scope['path']}"}, 500)(scope, receive, send)

    views = {
        "cluster": ["savings", "running", "find"],
        "images": ["images", "prefetch", "pushed"],
        "settings": ["settings"],
    }
    app = Failing(simulated_agent(tmp_path, 3), [route for each in views.values() for route in each], failure)
    async with serving(app) as url, visiting(url) as visit:
        visit.expect_failed_requests()
        await visit.find("nginx")
        for view, routes in views.items():
            await visit.page.click(f"#tab-{view}")
            for route in routes:
                await visit.shows("body", f"Could not load [a-z ]+. broken /-/api/{route}")
        assert (await visit.text("#link")).strip() == "live"
