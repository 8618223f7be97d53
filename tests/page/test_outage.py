"""The live page during an outage."""

from mirror.core.registry_state import RegistryState
from tests.page.browser import visiting
from tests.page.thousand import simulated_agent
from tests.support.pull_history import History
from tests.support.running_images import Scene
from tests.support.serving import serving

WARNINGS = """async () => {
    const { showProblems } = await import("/-/problems.js");
    const place = document.createElement("ul");
    const finding = (check, what) => ({ check, level: "warning", what, why: "Why.", remedy: "Remedy." });
    showProblems(place, [finding("registries", "A."), finding("cpu", "B."), finding("registries", "C.")]);
    return [...place.children].map((box) => [...box.children].map((line) => line.textContent));
}"""


async def test_the_first_view_shows_failed_pulls_coverage_and_grouped_warnings(tmp_path, screenshots):
    node, scene = History(RegistryState.UP), Scene()
    node.start("early", "private")
    node.blob("private", 401)
    node.now += 100
    node.report(RegistryState.DOWN)
    for tag, status in (("old", 503), ("new", 200), ("old", 503)):
        node.start(tag, f"layer of {tag}")
        node.blob(f"layer of {tag}", status)
    scene.add("a", [*scene.build("registry.test/a:1").running(), *scene.build("registry.test/b:1").running()[:-1]])
    async with (
        serving(simulated_agent(tmp_path, 3, running=scene, journal=node.journal)) as url,
        visiting(url) as visit,
    ):
        await visit.until("document.querySelector('#tiles .bad')")
        assert "1 of 2" in await visit.text("#tiles .bad")
        assert "1 recent pull bypassed" in await visit.text("#tiles")
        await visit.until("document.querySelectorAll('#latest-pulls tbody tr').length === 3")
        assert await visit.page.locator("#latest-pulls .badge").all_inner_texts() == ["failed", "peer", "fallback"]
        reason = await visit.text("#latest-pulls .error")
        assert reason.startswith("Failed 2 times")
        assert reason.endswith("the registry is down (it answered <b>503</b>)")
        await visit.look(screenshots, "outage")
        await visit.page.click("#tab-pulls")
        await visit.until("document.querySelectorAll('#pull-list .group .failed').length === 2")
        await visit.look(screenshots, "outage-pulls")
        boxes = await visit.page.evaluate(WARNINGS)
        assert boxes == [["Warnings: A.", "C.", "Why. Remedy."], ["Warning: B.", "Why. Remedy."]]
