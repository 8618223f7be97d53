"""Pushed images on the live page."""

from __future__ import annotations

from pathlib import Path

from mirror.commands.demo.scene import LOADED, load, running_agents
from tests.page.browser import visiting


async def test_a_loaded_image_is_listed_with_its_copies(tmp_path: Path, screenshots: Path | None) -> None:
    async with running_agents(["node-a", "node-b"], tmp_path, "http://127.0.0.1:1", push=True) as (one, other):
        await load(one, tmp_path / "image")
        async with visiting(other.url) as visit:
            await visit.until("document.querySelector('#tab-images').click() || document.querySelector('#pushed td')")
            for text in (str(LOADED), "2 of 2", "node-a, node-b", "never"):
                await visit.until(f"document.querySelector('#pushed').textContent.includes('{text}')")
            await visit.look(screenshots, "pushed")
