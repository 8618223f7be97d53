"""Running images on the live page."""

from mirror.pull.policy import Authorize, Policy, RegistryPolicy
from tests.page.browser import visiting
from tests.page.thousand import simulated_agent
from tests.support.running_images import ARM, Scene
from tests.support.serving import serving


async def test_running_images_at_risk_come_first_with_their_remedies(tmp_path, screenshots):
    scene = Scene()
    scene.policy = Policy({"corp.test": RegistryPolicy(authorize=Authorize.UPSTREAM)})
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
        assert "corp.test is protected" in protected
        assert "depends on one node" in single
        assert safe.count("node-00, node-01, node-02 and 9 more") == 2
        await visit.look(screenshots, "running")
        await visit.page.fill("#image-text", "cilium")
        await visit.until("document.querySelectorAll('#running tbody tr').length === 2")
