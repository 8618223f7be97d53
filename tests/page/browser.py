"""Opens the live page in a headless Chromium, and records errors and requests to other origins."""

import asyncio
import re
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from playwright.async_api import Error as PlaywrightError
from playwright.async_api import async_playwright

from tests.lab.requirements import require

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from playwright.async_api import Page

CHROMIUM = "chromium"
TIMEOUT_S = 30.0
SCREENS = ((1280, 860), (390, 844))
SCHEMES: tuple[Literal["light", "dark"], ...] = ("light", "dark")
DRAWN = "() => new Promise((drawn) => requestAnimationFrame(() => setTimeout(drawn, 50)))"
LAYOUT = (Path(__file__).parent / "layout.js").read_text()


@dataclass
class Visit:
    """A page in the browser; `foreign` are requests to other origins, `complaints` errors and console messages."""

    page: Page
    foreign: list[str] = field(default_factory=list)
    complaints: list[str] = field(default_factory=list)
    accepted: str | None = None

    async def text(self, selector: str) -> str:
        """The text of an element."""
        return await self.page.inner_text(selector)

    async def until(self, expression: str) -> None:
        """Wait until a JavaScript expression holds. (The page's policy forbids what Playwright's own wait does.)"""
        async with asyncio.timeout(TIMEOUT_S):
            while not await self.page.evaluate(expression):
                await asyncio.sleep(0.05)

    async def shows(self, selector: str, pattern: str) -> str:
        """Wait until the visible text of an element matches a regular expression, and return that text."""
        text = ""
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                # The text of a hidden element has no line breaks, so a test could read it before its view opens.
                await self.page.locator(selector).first.wait_for(timeout=0)
                while not re.search(pattern, text := await self.text(selector), re.DOTALL):
                    await asyncio.sleep(0.05)
                return text
        raise AssertionError(f"{selector} shows {text!r}, not {pattern!r}")

    async def find(self, what: str) -> None:
        """Search in the view Cluster."""
        await self.page.fill("#what", what)
        await self.page.press("#what", "Enter")

    async def is_in_view(self, selector: str) -> bool:
        """Whether all of an element is inside the window."""
        box = await self.page.locator(selector).bounding_box()
        return box is not None and 0 <= box["y"] <= self.page.viewport_size["height"] - box["height"]

    def expect_failed_requests(self) -> None:
        """Chromium logs each failed request as an error, which a test with a failing agent has to accept."""
        self.accepted = "Failed to load resource"

    async def look(self, directory: Path | None, name: str) -> None:
        """Check the layout on a desktop and a phone screen, in both themes. Screenshots go to `directory`, if any."""
        size = self.page.viewport_size
        assert size is not None
        wrong = []
        for width, height in SCREENS:
            await self.page.set_viewport_size({"width": width, "height": height})
            for scheme in SCHEMES:
                await self.page.emulate_media(color_scheme=scheme)
                await self.page.evaluate("scrollTo(0, 0)")  # the notice stays on top of what scrolls
                await self.page.evaluate(DRAWN)
                wrong += [f"{name}, {width}, {scheme}: {each}" for each in await self.page.evaluate(LAYOUT)]
                if directory is not None:
                    directory.mkdir(parents=True, exist_ok=True)
                    await self.page.screenshot(path=directory / f"{name}-{width}-{scheme}.png")
        await self.page.set_viewport_size(size)
        assert not wrong, "\n".join(wrong)


@asynccontextmanager
async def visiting(
    url: str, view: str = "", width: int = 1360, height: int = 860, *, token: str = ""
) -> AsyncIterator[Visit]:
    """Open the page of the agent at `url`. On exit, assert that it had no errors and contacted no other origin."""
    require(CHROMIUM)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path="/usr/bin/chromium", chromium_sandbox=False, args=["--no-proxy-server"]
        )
        context = await browser.new_context(viewport={"width": width, "height": height}, timezone_id="Asia/Tokyo")
        page = await context.new_page()
        visit = Visit(page)
        page.on("request", lambda request: None if request.url.startswith(url) else visit.foreign.append(request.url))
        page.on("pageerror", lambda error: visit.complaints.append(str(error)))
        page.on("console", lambda message: visit.complaints.append(f"{message.text} {message.location}"))
        page.set_default_timeout(TIMEOUT_S * 1000)
        try:
            await page.goto(f"{url}/-/{f'?token={token}' if token else ''}#{view}")
            await visit.until("document.getElementById('link').dataset.link")
            yield visit
        except Exception as error:
            error.add_note(f"the browser reported: {visit.complaints}")
            with suppress(PlaywrightError):
                error.add_note(f"the page showed: {await page.inner_text('body', timeout=2000)}")
            raise
        finally:
            await browser.close()
    assert visit.foreign == []
    complaints = [each for each in visit.complaints if not (visit.accepted and visit.accepted in each)]
    assert complaints == [], complaints
