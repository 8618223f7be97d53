"""The checked-in dashboard matches its generator, and the alert rules pass their promtool tests."""

import json
import re
from pathlib import Path

import pytest

from k8s.dashboard import FILE, dashboard
from tests.observability import events, healthy_day
from tests.observability.prometheus import RULES, promtool

HERE = Path(__file__).parent


def test_the_dashboard_matches_its_generator() -> None:
    assert FILE.read_text() == dashboard(), "run `python -m k8s.dashboard`"


def test_the_alert_rules_are_valid() -> None:
    result = promtool("check", "rules", RULES)
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_alert_fires_on_its_fault_and_not_in_normal_operation() -> None:
    result = promtool("test", "rules", HERE / "alerts.yaml")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(("line", "wrong"), [("> 0.1\n", "> 0.3\n"), ("for: 10m", "for: 1m"), ("0.9 *", "1.9 *")])
def test_a_rule_that_is_changed_fails_its_test(tmp_path: Path, line: str, wrong: str) -> None:
    rules, tests = tmp_path / "rules.yaml", tmp_path / "tests.yaml"
    text = RULES.read_text()
    assert line in text
    rules.write_text(text.replace(line, wrong))
    tests.write_text((HERE / "alerts.yaml").read_text().replace("../../k8s/chart/alerts/skvaller.yaml", str(rules)))
    assert promtool("test", "rules", tests).returncode != 0


def test_the_tests_expect_every_alert_to_fire() -> None:
    expected = re.findall(r'(?:alertname: |alertname=")(\w+)', (HERE / "alerts.yaml").read_text())
    assert sorted(set(expected)) == sorted(re.findall(r"- alert: (\w+)", RULES.read_text()))


def test_a_healthy_day_fires_no_alert(tmp_path: Path) -> None:
    fired = {"expr": 'count_over_time(ALERTS{alertstate="firing"}[1d])', "eval_time": "1d", "exp_samples": []}
    test = {"interval": "1m", "input_series": healthy_day.input_series(), "promql_expr_test": [fired]}
    (tmp_path / "day.json").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    result = promtool("test", "rules", tmp_path / "day.json")
    assert result.returncode == 0, result.stdout + result.stderr


def test_faults_raise_warnings_for_their_own_cluster_and_routine_events_raise_none(tmp_path: Path) -> None:
    series, expected = [], []
    for name, (cluster, alerts) in events.EVENTS.items():
        series += cluster.input_series(name)
        expected += [f'{{cluster="{name}",namespace="skvaller",alertname="Skvaller{each}"}}' for each in alerts.split()]
    warnings = 'count_over_time(ALERTS{alertstate="firing", severity!="info"}[1d])'
    fired = {
        "expr": f"group by (cluster, namespace, alertname) ({warnings})",
        "eval_time": f"{events.END - events.START}m",
        "exp_samples": [{"labels": each, "value": 1} for each in expected],
    }
    step, file = f"{events.STEP}m", tmp_path / "events.json"
    test = {"interval": step, "input_series": series, "promql_expr_test": [fired]}
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": step, "tests": [test]}))
    result = promtool("test", "rules", file)
    assert result.returncode == 0, result.stdout + result.stderr
