"""If containerd alone would resolve a tag, the agent never answers with the last known image."""

from __future__ import annotations

import asyncio
from itertools import pairwise

from hypothesis import given, settings
from hypothesis import strategies as st

from mirror.pull.outages.verdict import Evidence, Failure, Outcome, Result, Verdict, decide
from tests.unit.pull.outages.world import BEARER, LEFT, World, play
from tests.unit.pull.test_tag_resolution import NEW, OLD

OUTCOMES = {
    429: Outcome.RATE_LIMIT,
    **dict.fromkeys((500, 502, 503, 504), Outcome.SERVER_ERROR),
    "reset": Outcome.BROKEN,
    "refused": Outcome.UNREACHABLE,
    "dropped": Outcome.TIMEOUT,
}
TROUBLES = st.lists(st.sampled_from(list(OUTCOMES)), max_size=8)
FLAGS = ("token", "kept", "hangs", "slow_mirror", "untrusted_mirror", "custom_tls", "same_tls", "pulled_directly")
CIRCUMSTANCES = st.fixed_dictionaries(
    {name: st.booleans() for name in (*FLAGS, "had_token_server")}
    | {"agent": st.none() | st.sampled_from(Outcome), "runtime": st.none() | st.sampled_from(Result)}
)


def containerd_survives(troubles: list) -> bool:
    """Whether some version of containerd sends another request after these. Source: `retryRequest` in resolver.go."""
    is_retried = (
        each in {429, "reset", "dropped"} or (each in {500, 503, 504} and each != before)
        for before, each in pairwise([None, *troubles])
    )
    return len(troubles) < 6 and all(is_retried)


def failures(troubles: list) -> tuple[Failure, ...]:
    return tuple(Failure(OUTCOMES[each], text=str(each)) for each in troubles)


@given(TROUBLES.filter(containerd_survives), CIRCUMSTANCES)
def test_no_probe_or_earlier_failure_makes_an_outage_while_containerd_would_retry(troubles, circumstances):
    assert decide(Evidence(failures(troubles), **circumstances)) is not Verdict.OUTAGE


@given(TROUBLES, CIRCUMSTANCES)
def test_a_slow_answer_is_no_outage_while_probes_are_answered_for_less_than_a_minute(troubles, circumstances):
    circumstances |= {"agent": Outcome.ANSWERED, "hangs": False}
    assert decide(Evidence(failures([*troubles, "dropped"]), is_overdue=True, **circumstances)) is not Verdict.OUTAGE


@given(st.sampled_from(list(OUTCOMES)), st.sampled_from([None, Result.FAILED]))
def test_trouble_that_meets_every_request_and_both_probes_is_an_outage(trouble, runtime):
    seen = Evidence(failures([trouble] * 6), trouble == "dropped", OUTCOMES[trouble], runtime)
    assert decide(seen) is Verdict.OUTAGE


SINGLE = st.tuples(st.sampled_from(["challenge", "token", "tag"]), TROUBLES.filter(containerd_survives))
SLOW = st.tuples(st.sampled_from(["token", "tag"]), st.sampled_from([[2.5], [8.0], [19.0], [23.0]]))
LASTING = st.tuples(st.just("lasting"), st.sampled_from(list(OUTCOMES)))


@settings(max_examples=60, derandomize=True)
@given(st.lists(st.tuples(SINGLE | SLOW | LASTING, st.sampled_from([0.0, 1.5, 30.0])), max_size=6))
def test_in_any_series_of_pulls_only_those_in_a_lasting_outage_get_the_last_known_image(steps):
    async def scene(world: World) -> None:
        for (kind, trouble), pause_s in steps:
            await asyncio.sleep(pause_s)
            if kind == "lasting":
                world.fails(trouble)
            elif trouble.count("dropped") > 1:  # two connection timeouts of the agent are within one of containerd
                world.meets(kind, "dropped", "dropped")
            else:
                world.meets(kind, *trouble)
            # In an outage, the late answer to an earlier pull can make the new image the last known one.
            assert await world.pull() in ({OLD, NEW} if kind == "lasting" else {NEW, LEFT})

    play(scene, challenge=BEARER)
