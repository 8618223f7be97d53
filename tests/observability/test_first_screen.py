"""The dashboard's first screen is readable on a laptop, and says whether the cluster is covered for an outage.

The sizes are pixels, as measured in the components of Grafana 13.2.
"""

import json

import pytest

from tests.observability.prometheus import COLLAPSED, FIRST_SCREEN, promtool

WINDOW, PAGE_MARGINS, GAP = 1440, 32, 8
BESIDE_TITLE, BESIDE_TABLE, LETTER = 91, 18, 6.4
LONG_NAMES = {"Nodes": 290, "Registries": 330, "Firing alerts": 240}
"""For each table, the width of the name of a cloud's node, of a cloud's registry, or of an alert."""


def width(panel):
    return (WINDOW - PAGE_MARGINS + GAP) / 24 * panel["gridPos"]["w"] - GAP


def test_no_title_is_cut_off():
    panels = FIRST_SCREEN + COLLAPSED
    assert [each["title"] for each in panels if len(each["title"]) * LETTER > width(each) - BESIDE_TITLE] == []


@pytest.mark.parametrize(
    "table", [each for each in FIRST_SCREEN if each["type"] == "table"], ids=lambda each: each["title"]
)
def test_the_other_columns_leave_space_for_long_names(table):
    options = [option for each in table["fieldConfig"]["overrides"] for option in each["properties"]]
    fixed = [option["value"] for option in options if option["id"] == "custom.width"]
    assert len(fixed) == len(table["transformations"][-1]["options"]["renameByName"]) - 1
    assert width(table) - BESIDE_TABLE - sum(fixed) >= LONG_NAMES[table["title"]]


@pytest.mark.parametrize(
    ("results", "unservable", "text"),
    [
        ([], 0, "Not checked"),
        ([], 3, "At risk"),
        (["covered", "covered"], 0, "Passed"),
        (["covered", "covered"], 3, "At risk"),
        (["covered", "copying"], 0, "Copying"),
        (["incomplete", "copying"], 0, "Incomplete"),
        (["incomplete", "not_covered"], 0, "At risk"),
    ],
)
def test_the_cover_is_the_worst_result_of_any_agent_and_green_only_after_a_check(tmp_path, results, unservable, text):
    [panel] = [each for each in FIRST_SCREEN if each["title"] == "Outage check"]
    shown = panel["fieldConfig"]["defaults"]["mappings"][0]["options"]
    [value] = [value for value in shown if shown[value]["text"] == text]
    assert (shown[value]["color"] == "green") == (text == "Passed")
    series = {f'skvaller_cover_check{{instance="{node}", result="{each}"}}': 1 for node, each in enumerate(results)}
    series['skvaller_unservable_running_images{instance="worker"}'] = unservable
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": str(sample)} for name, sample in series.items()],
        "promql_expr_test": [
            {"expr": panel["targets"][0]["expr"], "exp_samples": [{"labels": "{}", "value": int(value)}]}
        ],
    }
    (tmp_path / "cover.json").write_text(json.dumps({"tests": [test]}))
    result = promtool("test", "rules", tmp_path / "cover.json")
    assert result.returncode == 0, result.stdout + result.stderr
