"""How often an agent reads its Node, in simulated time."""

import asyncio
from itertools import pairwise
from math import inf

import pytest

from mirror.p2p.discovery.kubernetes import ApiError
from mirror.p2p.discovery.node_labels import ZONE_LABEL, NodeLabels
from tests.support import simulated_time


def follow(*, labelled_at, down=(), needs_zone=True):
    """Follow a Node for an hour. Return the times of the requests, and the labels that were applied."""
    asked, applied = [], []

    class Api:
        async def cached_node(self, _name):
            asked.append(now := asyncio.get_running_loop().time())
            if int(now) in down:
                raise ApiError("connection refused")
            return {"metadata": {"labels": {ZONE_LABEL: "a"}} if now >= labelled_at else {}}

    following = NodeLabels("n1", None, applied.append).follow(Api, needs_zone=needs_zone)
    with pytest.raises(TimeoutError):
        simulated_time.run(asyncio.wait_for(following, 3600))
    return asked, applied


def pauses(times):
    return {round(later - earlier) for earlier, later in pairwise(times)}


def test_a_late_zone_is_seen_soon_and_then_requested_every_five_minutes_even_after_errors(caplog):
    asked, applied = follow(labelled_at=20, down=range(1000, 2000))
    labelled = [each for each in asked if each >= 20]
    assert labelled[0] < 30
    assert pauses(labelled) == {300}
    assert applied == [{}, {ZONE_LABEL: "a"}]
    assert caplog.text.count("cannot read the labels") == 1


@pytest.mark.parametrize("down", [(), range(3600)])
def test_without_a_zone_or_an_api_server_the_requests_slow_down_to_the_same_rate(down):
    asked, _ = follow(labelled_at=inf, down=down)
    assert pauses(asked[13:]) == {300}


def test_an_agent_with_a_configured_zone_does_not_poll_for_one():
    assert pauses(follow(labelled_at=inf, needs_zone=False)[0]) == {300}


@pytest.mark.parametrize("text", ["", "[]", '{"n1": 1}', '{"n1": {"a": 1, "b": "\\n"}}', '{"n2": {"a": "b"}}'])
def test_a_damaged_file_or_that_of_another_node_gives_no_labels(tmp_path, text):
    (tmp_path / "labels").write_text(text)
    applied = {}
    NodeLabels("n1", tmp_path / "labels", applied.update)
    assert applied == {}
