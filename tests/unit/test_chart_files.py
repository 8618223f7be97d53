"""Checks the chart's values against their schema and the templates, as far as that is possible without helm."""

import json
import re
from dataclasses import fields
from typing import TYPE_CHECKING, Final

import jsonschema
import pytest
import yaml

from mirror.config.settings.settings import Settings
from tests.k8s.chart_values import DEFAULTS, leaves, merged
from tests.k8s.render_manifests import MANIFESTS, VALUES, platforms
from tests.k8s.tools import CHART, ROOT

if TYPE_CHECKING:
    from pathlib import Path

PLATFORMS: Final = ROOT / "docs" / "guides" / "platforms.md"
VALUES_FILES: Final = sorted((ROOT / "k8s" / "values").glob("*.yaml"))
SCHEMA: Final = json.loads((CHART / "values.schema.json").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("file", [*VALUES_FILES, VALUES], ids=lambda file: file.stem)
def test_values_files_use_only_known_values_and_match_the_schema(file: Path) -> None:
    values = yaml.safe_load(file.read_text())
    assert leaves(values) <= leaves(DEFAULTS)
    jsonschema.validate(merged(DEFAULTS, values), SCHEMA)


def test_the_schema_knows_every_value() -> None:
    # A parent chart passes `global` and `enabled` to its dependencies.
    assert SCHEMA["properties"].keys() - {"global", "enabled"} == DEFAULTS.keys()


def test_the_guide_to_platforms_names_every_values_file() -> None:
    rows = re.findall(r"^\| (`[a-z0-9]+`.*?) \|", PLATFORMS.read_text(), re.MULTILINE)
    assert sorted(re.findall(r"`(.+?)`", "".join(rows))) == [file.stem for file in VALUES_FILES]


def test_the_chart_has_every_values_file_as_a_platform() -> None:
    assert (CHART / "platforms.yaml").read_text() == platforms(), "run python -m tests.k8s.render_manifests"
    assert SCHEMA["properties"]["platform"]["enum"] == ["", *(file.stem for file in VALUES_FILES)]


def test_templates_use_every_value_and_no_undefined_one() -> None:
    templates = "".join(file.read_text() for file in sorted((CHART / "templates").iterdir()))
    used = set(re.findall(r"\.Values\.([A-Za-z.]+)", templates))
    names = leaves(DEFAULTS)
    # The templates iterate over `ports` and `registries` as a whole.
    assert {name for name in names if not any(f"{name}.".startswith(f"{part}.") for part in used)} == set()
    assert {part for part in used if not any(f"{name}.".startswith(f"{part}.") for name in names)} == set()


def test_manifests_grant_no_api_access_and_use_the_default_ports() -> None:
    parts = {part["kind"]: part for part in yaml.safe_load_all(MANIFESTS.read_text())}
    assert parts.keys() == {"ConfigMap", "DaemonSet", "ResourceQuota", "Service", "ServiceAccount"}
    pod = parts["DaemonSet"]["spec"]["template"]["spec"]
    assert pod["automountServiceAccountToken"] is False
    [agent] = [part for part in pod["containers"] if part["name"] == "agent"]
    defaults = {setting.name: setting.default for setting in fields(Settings)}
    ports = {part["name"]: part["containerPort"] for part in agent["ports"]}
    assert ports == {name: defaults[f"{name}_port"] for name in ("peer", "publish", "router", "metrics")}
