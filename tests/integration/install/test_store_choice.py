"""Which store an agent chooses with `store = "auto"`: with containerd, with Docker's containerd, and without one."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import pytest

from mirror.config.settings import store_choice
from mirror.config.settings.settings import Settings
from mirror.config.settings.store_choice import choose_store
from tests.integration.agents import READY_TIMEOUT_S, Agent
from tests.lab import Lab
from tests.lab.process import CommandError
from tests.waiting import until


@pytest.fixture
def usual(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory that is the default of layout_dir."""
    monkeypatch.setitem(store_choice._DEFAULTS, "layout_dir", tmp_path / "layout")
    return tmp_path / "layout"


def had_images(layout: Path) -> None:
    blob = layout / "blobs" / "sha256" / ("0" * 64)
    blob.parent.mkdir(parents=True)
    blob.touch()


async def test_containerds_store_is_chosen_unless_the_layout_is_configured_or_in_use(lab: Lab, usual: Path) -> None:
    [node] = await lab.add_nodes(1)
    settings = Settings(containerd_socket=node.socket, layout_dir=usual)
    assert await choose_store(settings) == ("containerd", f"it runs at {node.socket}")
    set_before = Settings(containerd_socket=node.socket, layout_dir=usual / "elsewhere")
    assert await choose_store(set_before) == ("oci-layout", "layout_dir is set")
    had_images(usual)
    assert await choose_store(settings) == ("oci-layout", f"{usual} already has images")
    assert await choose_store(Settings(store="containerd", layout_dir=usual)) == ("containerd", "")


async def test_a_containerd_without_cri_is_chosen_only_if_it_has_images(lab: Lab, usual: Path) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_nodes(1)
    config = node.directory / "config.toml"
    config.write_text(config.read_text().replace("[grpc]", 'disabled_plugins = ["io.containerd.grpc.v1.cri"]\n[grpc]'))
    await node.containerd.restart()

    async def answers() -> bool:  # `node.ready` needs the CRI plugin
        with suppress(CommandError):
            return "Server:" in await node.ctr("version")
        return False

    await until(answers, READY_TIMEOUT_S)
    settings = Settings(containerd_socket=node.socket, layout_dir=usual)

    store, why = await choose_store(settings)
    assert (store, why.partition(" answers")[0]) == ("oci-layout", "no containerd with images")
    await node.pull((await registry.publish("lib/app:v1", [1000])).name, via="ctr")
    assert (await choose_store(settings))[0] == "containerd"


async def test_a_containerd_that_starts_later_at_boot_is_waited_for(
    lab: Lab, usual: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    [node] = await lab.add_nodes(1)
    await node.containerd.stop()
    monkeypatch.setattr(store_choice, "_is_booting", lambda: True)
    choosing = asyncio.create_task(choose_store(Settings(containerd_socket=node.socket, layout_dir=usual)))
    await asyncio.sleep(1)
    assert not choosing.done()
    await node.start()
    assert (await choosing)[0] == "containerd"


async def test_the_layout_is_chosen_without_containerd(usual: Path) -> None:
    settings = Settings(containerd_socket=usual / "no.sock", layout_dir=usual)
    assert (await choose_store(settings))[0] == "oci-layout"


async def test_an_agent_logs_its_store_at_startup_and_doctor_finds_duplicate_storage(lab: Lab) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_nodes(1)
    agent = Agent(node, "", [registry], ("--store", "auto", "--layout-dir", node.directory / "layout"))
    await agent.start()
    assert f"images are in {node.directory}/layout, since layout_dir is set" in agent.process.log()
    assert json.loads(await agent.command("status", "--json"))["store"] == "oci-layout"
    with pytest.raises(CommandError, match="Each image is stored twice"):
        await agent.command("doctor")
