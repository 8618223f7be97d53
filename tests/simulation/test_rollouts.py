"""A simulated day of rollouts, canaries, versions side by side and CI jobs: most of what nodes fetch is used."""

from tests.simulation.rollout_day import CI, DAEMON_SETS, SIDE_BY_SIDE, Day


def test_daemon_sets_use_most_of_what_is_fetched_and_nothing_fills_the_nodes():
    day = Day(seed=0).run()
    assert day.share(DAEMON_SETS) >= 0.8
    assert day.used[DAEMON_SETS] >= 0.8 * day.pulls[DAEMON_SETS], "most of their pods did not wait"
    assert day.fetched[SIDE_BY_SIDE] <= 20, "about one image for each of twelve pods"
    assert day.fetched[CI] <= 4 * len(day.machines), "of 300 tags"
    assert day.staged_max <= 5
    assert day.counted["hit"] == day.used.total(), "the metric is right"
