"""A simulated rollout to two hundred nodes meets its budgets in every scene of `tests.benchmark.herd_simulation`."""

import pytest

from mirror.p2p.coordination import leases
from mirror.p2p.coordination.plan import Plan
from tests.benchmark.herd_simulation import SCENES, Options, Scene, play
from tests.support.repetitions import first_in_ci
from tests.support.simulated_time import run

NODES = 200
[BUSY] = (scene for scene in SCENES if scene.cpu_share)
[JOINERS] = (scene for scene in SCENES if scene.joiners_at)


@pytest.mark.parametrize("seed", first_in_ci(1, [1, 5]))
@pytest.mark.parametrize("scene", [scene for scene in SCENES if scene != BUSY], ids=lambda scene: scene.name)
def test_a_herd_keeps_to_its_budgets(scene: Scene, seed: int) -> None:
    outcome = run(play(scene, Options(nodes=NODES, registry=1.0, downlink=1.0, seed=seed)))
    assert outcome.never == 0
    assert outcome.slowest <= (scene.slowest_max or 3.0)
    assert outcome.crossed <= (scene.crossed_max or 0.0)
    if scene.copies_max is not None:
        assert outcome.upstream <= scene.copies_max


@pytest.mark.parametrize("pieces", [False, True], ids=["tree", "pieces"])
def test_agents_that_are_short_of_cpu_take_one_copy(pieces: bool) -> None:
    outcome = run(play(BUSY, Options(nodes=NODES, registry=1.0, downlink=1.0, seed=1, pieces=pieces)))
    assert outcome.never == 0
    assert outcome.slowest <= BUSY.slowest_max
    assert outcome.upstream <= BUSY.copies_max


def test_the_contest_keeps_a_node_without_bytes_from_taking_over(monkeypatch: pytest.MonkeyPatch) -> None:
    options = Options(nodes=8, registry=1.0, downlink=1.0, seed=1)
    assert run(play(JOINERS, options)).upstream < 1.05
    monkeypatch.setattr(leases, "_contend", lambda *_, **__: None)
    assert run(play(JOINERS, options)).upstream > 1.2


@pytest.mark.parametrize("nodes", [24, pytest.param(300, marks=pytest.mark.release)])
@pytest.mark.parametrize(("megabytes", "seconds"), [(10, 35), (20, 15)])
def test_samples_cost_a_healthy_rollout_little_behind_a_slow_registry(nodes: int, megabytes: int, seconds: int) -> None:
    """These are about the smallest layers, and the shortest downloads, for which followers sample the registry."""
    scene = Scene("slow", gigabytes=megabytes / 1000, gbit=3 * 8 * megabytes / 1000 / seconds)
    outcome = run(play(scene, Options(nodes=nodes, registry=1 / 3, downlink=1.0, seed=1)))
    assert outcome.never == 0
    assert 1 < outcome.upstream <= 1.05
    assert outcome.slowest <= 1.1 * 3


@pytest.mark.release
def test_agents_that_are_short_of_cpu_take_many_copies_if_all_ask_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Plan, "_is_crowd", lambda _: False)
    assert run(play(BUSY, Options(nodes=NODES, registry=1.0, downlink=1.0, seed=1))).upstream > 5
