"""The tables of who gets what name a test for each of their claims, and no page teaches an unsafe habit."""

import re
from dataclasses import fields

from mirror.config.settings.settings import Settings
from tests.manual_pages.paths import PAGES, ROOT

PAGE = (ROOT / "docs" / "concepts" / "security.md").read_text()
PRIVATE_IMAGES = (ROOT / "docs" / "guides" / "private-images.md").read_text()
WHO_PULLS = PRIVATE_IMAGES.partition("\n## Who can pull what\n")[2]
TABLES = WHO_PULLS + PAGE.partition("\n## Ports\n")[2].partition("\n## ")[0]
CREDENTIALS = (ROOT / "mirror" / "upstream" / "__init__.py").read_text()
ROWS = re.findall(r"^\| .*\|\n(?!\|---)", TABLES, re.MULTILINE)


def test_each_row_names_a_test_that_exists() -> None:
    tests = "\n".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    assert len(ROWS) > 20
    assert CREDENTIALS.count("\n- ") == CREDENTIALS.count("`test_") > 10
    for row in ROWS:
        [name] = re.findall(r"<!-- (test_\w+) -->", row)
        assert f"def {name}(" in tests, name
    for name in re.findall(r"\btest_\w+", PAGE + CREDENTIALS):
        assert f"def {name}(" in tests, name


def test_every_port_and_every_setting_that_is_named_is_one() -> None:
    names = {setting.name for setting in fields(Settings)}
    for port in names:
        assert not port.endswith(("_port", "_ports")) or f"`{port}`" in PAGE, port
    assert set(re.findall(r"`([a-z]+(?:_[a-z]+)+)`", PAGE + WHO_PULLS)) <= names


def test_it_says_what_the_agent_and_local_processes_can_do() -> None:
    assert "The agent runs as root, with containerd's socket." in PAGE
    assert "The registry decides who may pull a private image." in PAGE
    assert "(docs/concepts/security.md)" in (ROOT / "SECURITY.md").read_text()


def test_it_names_the_gaps_that_need_no_setting() -> None:
    assert "works in outages, without a time limit." in PAGE
    assert "On GKE and Bottlerocket, pull secrets cross loopback unencrypted." in PAGE


def test_the_page_names_the_kubelets_remedies() -> None:
    section = PAGE.partition("### What the kubelet allows")[2].partition("\n## ")[0]
    assert "AlwaysPullImages" in section
    assert "AlwaysVerify" in section


def test_no_page_puts_a_secret_on_a_command_line() -> None:
    """Every user of a machine can read the arguments of its processes."""
    exposing = re.compile(r"--from-literal|--patch[ =].*\$\(|--(?:docker-)?password[ =]|Bearer \$|--user \S+:")
    for page in PAGES:
        assert not exposing.findall(page.read_text()), page
