"""What the agent records and reports about registries that fail or are slow."""

from mirror.core.registry_state import RegistryState
from mirror.upstream.health import IN_VAIN_S, LATELY_S, WAITED_S, RegistryHealth
from tests.support.manual_clock import Clock


def test_a_silent_registry_is_reported_until_it_answers_or_the_report_expires() -> None:
    clock = Clock(1000.0)
    condition = RegistryHealth(clock)
    condition.silent("a", "no name server")
    condition.silent("b", "refused")
    condition.answered("b")
    assert condition.silences() == {"a": "no name server"}
    clock.now += LATELY_S
    assert condition.silences() == {}


def test_a_registrys_rate_covers_all_concurrent_downloads() -> None:
    clock = Clock(1000.0)
    condition = RegistryHealth(clock)
    for name, size in (("slow", 300_000), ("fine", 900_000)):
        for _ in range(3):
            condition.begins(name)
        clock.now += 6
        for _ in range(3):
            condition.ends(name, size)
    assert condition.slow() == {"slow": 150_000}
    condition.begins("slow")
    clock.now += 10
    condition.ends("slow", 100_000_000)
    assert condition.slow() == {}


def test_a_short_download_says_nothing_about_the_rate() -> None:
    condition = RegistryHealth(Clock(1000.0))
    condition.begins("a")
    condition.ends("a", 10)
    assert condition.slow() == {}


def test_the_backoff_grows_while_errors_last_and_a_success_resets_it() -> None:
    clock = Clock(1000.0)
    condition = RegistryHealth(clock)
    assert [condition.refuses("a", 1.0) for _ in range(3)] == [1.0] * 3, "concurrent errors count as one"
    clock.now += WAITED_S / 2
    assert condition.refuses("a", 1.0) == 1.0
    clock.now += WAITED_S / 2
    assert [condition.refuses("a", 1.0), condition.refuses("b", 1.0)] == [IN_VAIN_S, 1.0]
    clock.now += 100.0
    assert condition.refuses("a", 1.0) == IN_VAIN_S
    condition.gives("a")
    assert condition.refuses("a", 1.0) == 1.0


def test_a_limit_on_downloads_outlasts_resolved_tags() -> None:
    condition = RegistryHealth(Clock(1000.0))
    condition.download_limited("docker.io", "429")
    condition.resolved("docker.io")
    assert condition.status("docker.io").state is RegistryState.RATE_LIMITED
    condition.downloaded("docker.io")
    assert condition.status("docker.io").state is RegistryState.UP


def test_a_failure_after_an_expired_one_is_a_new_outage() -> None:
    clock = Clock(1000.0)
    condition = RegistryHealth(clock)
    for passed_s, lasted_s in ((0, 0), (10, 10), (LATELY_S + 1, 0)):
        clock.now += passed_s
        condition.report("docker.io", RegistryState.DOWN, "503")
        assert condition.status("docker.io").lasted_s == lasted_s


def test_a_rate_limit_for_tags_is_remembered_after_the_next_pull_has_worked() -> None:
    clock = Clock(1000.0)
    condition = RegistryHealth(clock)
    condition.tag_limited("a", "429")
    condition.download_limited("b", "429")
    condition.resolved("a")
    assert (condition.status("a").state, condition.limited_tags()) == (RegistryState.UP, ["a"])
    clock.now += LATELY_S
    assert condition.limited_tags() == []
