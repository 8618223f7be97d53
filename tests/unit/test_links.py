"""Every link and path in the manual exists, and so does every page that the code and the chart refer to."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.manual_pages.paths import DOCS, PAGES, ROOT

every_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def exists(page: Path, target: str) -> bool:
    """Whether a link's file exists, and has the heading that its anchor names in GitHub's spelling."""
    name, _, anchor = target.partition("#")
    file = page.parent / name if name else page
    if not anchor or not file.exists():
        return file.exists()
    headings = re.findall(r"^#+ (.+)$", file.read_text(), re.MULTILINE)
    return anchor in {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def local_links(page: Path) -> list[str]:
    return re.findall(r"\]\((?![a-z]+:)([^)\s]+)\)", page.read_text())


@every_page
def test_every_link_has_a_target(page: Path) -> None:
    assert [target for target in local_links(page) if not exists(page, target)] == []


@every_page
def test_every_repository_path_exists(page: Path) -> None:
    paths = re.findall(r"`((?:gossip|k8s|mirror|tests)/[\w./-]+\.\w+)`", page.read_text())
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_no_link_leaves_the_site() -> None:
    """The site has only the files below docs/, so pages name other files by their path."""
    links = [(page, target) for page in DOCS.rglob("*.md") for target in local_links(page)]
    assert [link for link in links if not (link[0].parent / link[1]).resolve().is_relative_to(DOCS)] == []


def test_the_navigation_and_the_index_list_every_page() -> None:
    def flat(entry) -> list[str]:
        if isinstance(entry, str):
            return [entry]
        return [page for each in (entry.values() if isinstance(entry, dict) else entry) for page in flat(each)]

    pages = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}
    assert set(flat(tomllib.loads((ROOT / "zensical.toml").read_text())["project"]["nav"])) == pages
    assert set(local_links(DOCS / "index.md")) == pages - {"index.md"} | {"images/rollout.svg"}


@pytest.mark.slow
def test_messages_alerts_and_the_chart_refer_to_existing_pages() -> None:
    files = [path for part in ("gossip", "k8s", "mirror", ".github") for path in (ROOT / part).rglob("*.*")]
    texts = [path.read_text() for path in files if path.suffix in {".json", ".py", ".tpl", ".txt", ".yaml", ".yml"}]
    named = {name for text in texts for name in re.findall(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?", text)}
    assert "docs/guides/ci-jobs.md" in named
    containerds_pages = {"docs/destination-policy.md", "docs/hosts.md"}
    assert {name for name in named if not exists(ROOT / "README.md", name)} == containerds_pages
