"""Whatever the docs name exists: commands and flags, settings, variables, metrics, ports, chart values, modules, tests.

That each of them is documented as well is held here for commands and ports; `test_settings_page`,
`test_documented_metrics` and `test_chart_files` do it for the others.
"""

import re
from configparser import ConfigParser
from dataclasses import fields
from importlib.util import find_spec
from pathlib import Path

import pytest

import mirror
from mirror.admin.coverage.alerting import REASONS
from mirror.config.settings.registry_table import LOCATION_KEYS, POLICY_KEYS
from mirror.config.settings.settings import Settings
from tests.k8s.chart_values import DEFAULTS, leaves
from tests.manual_pages import values as values_page
from tests.manual_pages.commands import PAGE as COMMANDS_PAGE
from tests.manual_pages.commands import commands, table
from tests.manual_pages.metrics import exported
from tests.manual_pages.paths import DOCS, ROOT
from tests.manual_pages.paths import PAGES as ALL_PAGES

PAGES = [page for page in ALL_PAGES if page.name != "CHANGELOG.md"]  # it also names what no longer exists
SETTINGS = {setting.name: setting.default for setting in fields(Settings)}
PORTS = {str(default) for name, default in SETTINGS.items() if name.endswith("_port")}
EXAMPLES = {"29996", "29997"}
"""Ports for one registry each, which have no default."""
LABEL = "skvaller cluster secret"
"""What keys are derived with, and no command."""
OTHERS = {
    "dial_timeout",
    "concurrent_layer_fetch_buffer",
    "config_path",
    "discard_unpacked_layers",
    "enforce_destination_policy",
    "enforce_local_pull_destination_policy",
    "image_pull_progress_timeout",
    "max_concurrent_downloads",
    "override_path",
    "sandbox_image",
    "skip_verify",
    "use_local_image_pull",
}
"""Names of containerd's."""
NO_KEYS = {"gossip", "metrics"}
"""Pages whose names are labels or Python names."""

every_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def code(page: Path) -> list[str]:
    """The lines of code of a page: in blocks, with those that are continued joined, and in backquotes."""
    text = page.read_text()
    blocks = re.findall(r"^```(?!toml|yaml)[^\n]*\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    rest = re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
    return [
        *(line for block in blocks for line in re.sub(r"\\\n", " ", block).splitlines()),
        *(" ".join(span.split()) for span in re.findall(r"`([^`]+)`", rest)),
    ]


def calls(line: str) -> list[tuple[str, list[str]]]:
    """The commands of `skvaller` on a line, each with its flags."""
    found = re.findall(r"(?:^|[|;&(]|-- |bin/|sudo )\s*skvaller ([a-z]+)([^|;&`]*)", line)
    return [(name, re.findall(r"(?<!\S)--[a-z-]+", rest)) for name, rest in found]


@pytest.mark.slow
@every_page
def test_every_command_and_every_flag_exists(page: Path) -> None:
    known = commands()
    wrong = [
        (line, flag)
        for line in code(page)
        if line != LABEL
        for name, flags in calls(line)
        for flag in flags or [""]
        if name not in known or (flag and flag not in known[name]._option_string_actions)
    ]
    assert wrong == []


@pytest.mark.slow
@every_page
def test_every_setting_variable_metric_and_port_exists(page: Path) -> None:
    text = page.read_text()
    metrics = {each.name for each in exported()} | {series for each in exported() for series in each.series}
    assert set(re.findall(r"\bskvaller_[a-z_]+[a-z]\b", text)) <= metrics
    assert {name.lower() for name in re.findall(r"\bSKVALLER_([A-Z_]+)", text)} <= {
        *SETTINGS,
        "config",
        "push_token",
    }
    assert set(re.findall(r"\b299\d\d\b", text)) <= PORTS | EXAMPLES


FOR_OPERATORS = [page for page in DOCS.rglob("*.md") if page.parent.name != "internals" and page.stem not in NO_KEYS]


@pytest.mark.parametrize("page", sorted(FOR_OPERATORS), ids=lambda page: page.stem)
def test_every_key_that_the_pages_for_operators_name_exists(page: Path) -> None:
    named = {word for line in code(page) for word in re.findall(r"^([a-z]+(?:_[a-z]+)+)(?: = .*)?$", line)}
    assert {word for word in named if not word.startswith(("test_", "skvaller_"))} <= {
        *SETTINGS, *POLICY_KEYS, *LOCATION_KEYS, *OTHERS, *REASONS, *mirror.__all__
    }  # fmt: skip


@every_page
def test_every_value_of_the_chart_exists(page: Path) -> None:
    known = leaves(DEFAULTS)
    tables = {name for name, value in DEFAULTS.items() if isinstance(value, dict)}
    text = " ".join(code(page))
    named = set(re.findall(r"(?<![\w./-])([a-z][A-Za-z]+\.[a-z][A-Za-z.]*[A-Za-z])\b(?![/-])", text))
    named = {name for name in named if name.partition(".")[0] in tables and not name.endswith((".toml", ".md"))}
    assert {name for name in named if not any(f"{name}.".startswith(f"{value}.") for value in known)} == set()


@every_page
def test_every_module_and_every_environment_of_tox_exists(page: Path) -> None:
    text = page.read_text()
    for module in re.findall(r"python -m ((?:tests|mirror|gossip)[\w.]*\w)", text):
        assert find_spec(module), module
    tox = ConfigParser(interpolation=None)
    tox.read(ROOT / "tox.ini")
    for names in re.findall(r"tox -e ([a-z0-9,-]+)", text):
        for name in names.split(","):
            assert name == "unit" or f"testenv:{name}" in tox, name


def test_the_page_of_commands_has_every_command_with_its_flags() -> None:
    assert table() in COMMANDS_PAGE.read_text(), "run `python -m tests.manual_pages.commands`"


@pytest.mark.slow
def test_the_page_of_values_has_every_value_of_the_chart() -> None:
    assert values_page.table() in values_page.PAGE.read_text(), "run `python -m tests.manual_pages.values`"
    ports = {f"ports.{name}" for name in DEFAULTS["ports"]}  # they share one row
    first_cells = "".join(re.findall(r"^\| (`.*?) \|", values_page.table(), re.MULTILINE))
    assert leaves(DEFAULTS) <= set(re.findall(r"`(.+?)`", first_cells)) | ports


def test_every_port_is_in_the_list_of_ports() -> None:
    ports = (DOCS / "concepts" / "security.md").read_text().partition("\n## Ports\n")[2].partition("\n## ")[0]
    assert {port for port in PORTS if port not in ports} == set()


def test_the_reader_of_commands_finds_what_is_there() -> None:
    assert calls("ssh a cat b | /opt/skvaller/bin/skvaller install --secret-file - --seeds a:1") == [
        ("install", ["--secret-file", "--seeds"])
    ]
    assert calls("skvaller install && systemctl restart skvaller") == [("install", [])]
    assert calls(
        "kubectl --namespace skvaller exec daemonset/skvaller --container agent -- skvaller doctor --json"
    ) == [("doctor", ["--json"])]


def test_every_finding_of_the_doctor_is_explained() -> None:
    sources = "".join(path.read_text() for path in (ROOT / "mirror" / "admin" / "doctor").glob("*.py"))
    section = (DOCS / "troubleshooting.md").read_text().partition("## What `doctor` reports")[2]
    listed = [
        name for row in re.findall(r"^\| (`.*?) \|", section, re.MULTILINE) for name in re.findall(r"`(\w+)`", row)
    ]
    assert sorted(listed) == sorted(set(re.findall(r'Finding\(\s*"(\w+)"', sources)))


def test_every_page_applies_the_values_with_the_same_command() -> None:
    """A value from `--set` would be lost at the next upgrade, and a reused one would survive its deletion."""
    lines = [line for page in FOR_OPERATORS for line in code(page)]
    assert {line for line in lines if re.match(r"helm (install|upgrade) (--install )?skvaller ", line)} == {
        "helm upgrade --install skvaller k8s/chart --namespace skvaller --values values.yaml"
    }
    assert [line for line in lines if re.match(r"helm .*(--set|reuse-values)", line)] == []
