"""`skvaller workloads` against an API that fails on request. `tests/k8s/cluster/test_workloads.py` uses a real one."""

import signal
from urllib.parse import parse_qsl

import pytest

from mirror.cli import run
from mirror.p2p.discovery.kubernetes import ApiError, MissingError
from mirror.prefetch.cover.workload_list import FILE_NAME, WorkloadList
from tests.support.workloads import replica_set

COMMAND = ["workloads", "--name", "list"]


class FakeApi:
    namespace = "skvaller"

    def __init__(self):
        self.replica_sets = [replica_set(f"a{number}", 1, f"a:{number}") for number in range(600)]
        self.written = []
        self.fails = lambda _start, _limit: False

    async def call(self, method, path, document=None, _media_type=""):
        path, _, query = path.partition("?")
        if method == "PATCH":
            self.written.append(document)
        if "/configmaps/" in path:
            if not self.written:
                raise MissingError(path)
            return self.written[-1]
        if not path.endswith("/replicasets"):
            return {"metadata": {"uid": "1"}, "items": []}
        start, limit = (int(dict(parse_qsl(query)).get(key, 0)) for key in ("continue", "limit"))
        if self.fails(start, limit):
            raise ApiError("no page")
        end = start + limit
        position = str(end) if end < len(self.replica_sets) else ""
        return {"metadata": {"continue": position}, "items": self.replica_sets[start:end]}

    def sizes(self):
        return [len(WorkloadList.parse(each["data"][FILE_NAME].encode()).current) for each in self.written]


@pytest.fixture
def api(monkeypatch):
    api = FakeApi()
    monkeypatch.setattr("mirror.prefetch.cover.workload_job.PAGE_RETRY_S", 0)
    monkeypatch.setattr("mirror.p2p.discovery.kubernetes.KubernetesApi", lambda _environment: api)
    return api


def test_only_a_changed_list_is_written(api, capsys):
    assert [run([*COMMAND, "--once"]) for _ in range(2)] == [0, 0]
    api.replica_sets[0] = replica_set("a0", 2, "${IMAGE}")
    assert run([*COMMAND, "--once"]) == 0
    assert api.sizes() == [600, 599]
    assert "skipped: '${IMAGE}'" in capsys.readouterr().err


def test_a_listing_that_fails_halfway_writes_nothing(api, capsys):
    api.fails = lambda start, _limit: start > 0
    assert run([*COMMAND, "--once"]) == 1
    assert not api.written
    assert "agents keep the previous one: no page" in capsys.readouterr().err


def test_pages_shrink_until_they_arrive(api):
    api.fails = lambda start, limit: start <= 300 < start + limit and limit > 1
    assert run([*COMMAND, "--once"]) == 0
    assert api.sizes() == [600]


def test_the_job_goes_on_after_a_failure_and_ends_at_sigterm(api, monkeypatch):
    monkeypatch.setattr("mirror.commands.workloads.PAUSE_S_MAX", 0.01)
    limits = []

    def fails(_start, limit):
        if api.written:
            signal.raise_signal(signal.SIGTERM)
        limits.append(limit)
        return 1 not in limits[:-1]

    api.fails = fails
    assert run(COMMAND) == 0
    assert api.sizes() == [600]
