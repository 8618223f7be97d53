"""Adding up the savings of members, including ones that do not respond or send invalid numbers."""

from typing import Any

import pytest
from starlette.datastructures import QueryParams

from gossip import Config, Node
from mirror.admin.api import savings as module
from mirror.admin.api.savings import RENEWED_MAX, Savings, answer_served
from mirror.core.observability.metrics import Metrics
from tests.page.thousand import learn

REPORT = {"bytes": 1000, "upstream_bytes": 100, "pulls": 10, "upstream_pulls": 1}


def node_with(*names: str) -> Node:
    """A node that knows others."""
    node = Node(Config(name="node-a"))
    for name in names:
        learn(node, name, "")
    return node


async def test_the_cluster_total_is_the_sum_of_the_valid_reports() -> None:
    answers: dict[str, dict[str, Any]] = {
        "node-b": REPORT,
        "node-c": REPORT | {"unknown": 1},
        "of-an-earlier-release": {},
        "node-d": {"bytes": -5, "upstream_bytes": "many", "pulls": 2**70},
    }

    async def ask(name: str, path: str) -> dict[str, Any]:
        assert path == "/-/savings"
        return answers[name]

    metrics = Metrics()
    metrics.fetched("docker.io", 30)  # downloaded but not yet served: the savings must not be negative
    savings_view = await Savings(node_with(*answers), metrics, ask).answer(QueryParams())
    assert isinstance(savings_view, dict)
    assert savings_view["here"]["saved_bytes"] == 0
    assert savings_view["cluster"] == {
        "bytes": 2000,
        "upstream_bytes": 230,
        "pulls": 20,
        "upstream_pulls": 2,
        "saved_bytes": 1770,
        "saved_pulls": 18,
    }
    assert (savings_view["told"], savings_view["nodes"]) == (4, 5)
    assert await answer_served(metrics)(QueryParams()) == {
        "bytes": 0,
        "upstream_bytes": 30,
        "pulls": 0,
        "upstream_pulls": 0,
    }


async def test_a_large_cluster_is_polled_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "POLL_INTERVAL_S_MIN", 0.0)
    names = [f"node-{number:03}" for number in range(3 * RENEWED_MAX)]
    asked: list[str] = []

    async def ask(name: str, path: str) -> dict[str, Any]:
        asked.append(name)
        return REPORT

    savings = Savings(node_with(*names), Metrics(), ask)
    await savings.answer(QueryParams())
    assert sorted(asked) == names, "at first everybody"
    for _ in range(3):
        asked.clear()
        await savings.answer(QueryParams())
        assert len(set(asked)) == RENEWED_MAX
        names = [name for name in names if name not in asked]
    assert names == [], "then those that were asked longest ago"
