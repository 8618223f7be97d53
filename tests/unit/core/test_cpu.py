"""The agent reports a shortage of CPU only if its own control group causes it."""

from math import inf

import pytest

from mirror.core.cpu import REPORTED_S, CpuWatch, Limits, Usage, read_limits, read_usage

QUOTA, LOW_WEIGHT = Limits(quota=0.05), Limits(has_low_weight=True)


def watch_for(seconds, limits, cores, waiting=0.0):
    watch = CpuWatch()
    for second in range(seconds):
        watch.record(*(Usage(at, cores * at, cores * at, waiting * at) for at in (second, second + 1)), limits)
    return watch


@pytest.mark.parametrize(
    ("limits", "cores", "waiting", "expected"),
    [
        pytest.param(Limits(), 0.02, 0.98, (False, False), id="overloaded machine"),
        pytest.param(Limits(quota=1.0), 1.0, 0.0, (False, False), id="large quota"),
        pytest.param(QUOTA, 0.01, 0.9, (True, False), id="unused quota"),
        pytest.param(QUOTA, 0.05, 0.0, (True, True), id="used quota"),
        pytest.param(LOW_WEIGHT, 0.8, 0.1, (False, False), id="pod on an idle node"),
        pytest.param(LOW_WEIGHT, 0.003, 0.05, (True, False), id="idle pod on a busy node"),
        pytest.param(LOW_WEIGHT, 0.05, 0.9, (True, True), id="working pod on a busy node"),
    ],
)
def test_the_agent_is_limited_and_short_by_the_table(limits, cores, waiting, expected):
    watch = watch_for(3, limits, cores, waiting)
    assert (watch.is_limited, watch.is_short) == expected


def test_one_bad_interval_is_no_shortage():
    assert not watch_for(1, QUOTA, 0.05).is_short


def test_a_shortage_is_logged_once_and_reported_for_a_while(caplog):
    watch = watch_for(5, QUOTA, 0.05)
    assert [record.getMessage() for record in caplog.records] == [
        "the agent is short of CPU: it gets 5 % of a core, which slows down pulls; raise its CPU limit to 500m or more"
    ]
    assert watch.last_shortage(15) == {"age_s": 10, "cores": 0.05}
    assert watch.last_shortage(5 + REPORTED_S) is None


V1 = {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "100000", "cpu.shares": "1024"}
V2 = {"cpu.max": "max 100000", "cpu.weight": "100"}


@pytest.mark.parametrize(
    ("membership", "directory", "files", "expected"),
    [
        ("0::/system.slice/a.service", "system.slice/a.service", V2, Limits()),
        ("0::/", "", {"cpu.max": "20000 100000", "cpu.weight": "4"}, Limits(0.2, has_low_weight=True)),
        ("2:cpu,cpuacct:/pod\n0::/", "cpu/pod", V1 | {"cpu.cfs_quota_us": "5000"}, QUOTA),
        ("2:cpu,cpuacct:/only/on/the/host", "cpu", V1 | {"cpu.shares": "102"}, Limits(inf, has_low_weight=True)),
        ("0::/", "", {}, Limits()),
        ("nonsense", "", V2, Limits()),
    ],
)
def test_limits_are_read_from_either_version_of_control_groups(tmp_path, membership, directory, files, expected):
    (tmp_path / "membership").write_text(membership + "\n")
    (tmp_path / directory).mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (tmp_path / directory / name).write_text(text + "\n")
    assert read_limits(tmp_path, tmp_path / "membership") == expected


def test_usage_grows_while_the_process_works():
    before = read_usage()
    sum(range(1_000_000))
    assert read_usage().process_s > before.process_s
