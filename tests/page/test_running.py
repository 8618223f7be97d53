"""Running images on the live page."""

from mirror.p2p.cluster.copy_obstacles import ANY_IMAGE, Obstacle
from mirror.p2p.cluster.keys import UseFlag
from tests.page.browser import visiting
from tests.page.thousand import simulated_agent
from tests.support.running_images import ARM, Scene
from tests.support.serving import serving


async def test_running_images_at_risk_come_first_with_their_remedies(tmp_path, screenshots):
    scene = Scene()
    scene.without_cover = {"corp.test"}
    everywhere, old = scene.build("registry.test/cilium/cilium"), scene.build("registry.test/team/shop:1.4")
    for number in range(12):
        scene.add(f"node-{number:02}", everywhere.running())
    scene.add("<i>arm</i>", [*everywhere.running(ARM), *old.running(ARM)[:-1]], ARM)
    scene.add("ip-10-0-12-34.eu-west-1.compute.internal", scene.build("corp.test/billing:7").running())
    async with serving(simulated_agent(tmp_path, 14, running=scene)) as url, visiting(url, "images") as visit:
        await visit.until("document.querySelectorAll('#running tbody tr').length === 4")
        assert "1 of 3 running images can be pulled without their registry" in await visit.text("#running")
        missing, protected, single, safe = await visit.page.locator("#running tbody tr").all_inner_texts()
        assert f"skvaller prefetch registry.test/team/shop@{old.use.digest} --nodes '<i>arm</i>' --wait" in missing
        assert "no agent has seen corp.test accept a pull secret" in protected
        assert "only one node has some or all of its layers. Prefetch it on a second node" in single
        assert safe.count("node-00, node-01, node-02 and 9 more") == 2
        assert not await visit.page.get_by_text("they lower the savings").is_visible()
        await visit.look(screenshots, "running")
        await visit.page.fill("#image-text", "cilium")
        await visit.until("document.querySelectorAll('#running tbody tr').length === 2")


async def test_listed_images_and_gaps_in_the_spare_copies_are_shown(tmp_path, screenshots):
    scene = Scene()
    scene.configure(prefetch_copies=2, prefetch_copies_nodes=("*system*",), prefetch_workloads_file=tmp_path / "list")
    shop = scene.build("registry.test/team/shop:1.4")
    scene.list_workloads(["registry.test/backup:1", "<b>${IMAGE}</b>"], age_s=5 * 3600)
    scene.add("worker", shop.running())
    job = scene.build("registry.test/migrate:1")
    scene.add("batch", [job.use.key, job.use.finished_key])
    scene.space["<i>system</i>"] = 2000
    scene.add("<i>system</i>", [UseFlag.COPIES.value, *map(Obstacle.NO_SPACE.key, (ANY_IMAGE, shop.use.digest))])
    async with serving(simulated_agent(tmp_path, 3, running=scene)) as url, visiting(url) as visit:
        await visit.until("document.querySelector('#tiles .bad')")
        assert "Spare copies do not fit on <i>system</i>" in await visit.text("#problems")
        assert "it was written 5 hours ago" in await visit.text("#problems")
        assert await visit.page.get_by_text("they lower the savings").is_visible()
        jobs = [
            {"image": f"r.test/{sources[0]}:1", "state": "done", "seconds": 1, "sources": sources}
            for sources in (["copies"], ["command", "copies"])
        ]
        await visit.page.route("**/api/prefetch*", lambda route: route.fulfill(json={"here": jobs, "nodes": []}))
        await visit.page.click("#tab-images")
        await visit.until("document.querySelectorAll('#running tbody tr').length === 2")
        listed, running = await visit.page.locator("#running tbody tr").all_inner_texts()
        assert "needed by a workload" in listed
        assert "No permanent node has a copy" in running
        assert "<b>${IMAGE}</b>" in await visit.text("#running")
        for text in ("kB on <i>system</i>", "the only permanent node", "not checked: registry.test/migrate:1"):
            assert text in await visit.text("#running")
        await visit.until("document.querySelector('#prefetching').textContent.includes('r.test/command:1')")
        assert "r.test/copies:1" not in await visit.text("#prefetching")
        headings = await visit.page.locator("#view-images h2").all_inner_texts()
        assert headings == ["Running and workload images", "Prefetching", "Pulled tags"]
        await visit.look(screenshots, "spare-copies")
        await visit.page.fill("#image-text", "shop")
        await visit.until("document.querySelectorAll('#running tbody tr').length === 1")
