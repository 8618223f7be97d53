"""`skvaller untaint` against a fake API. `tests/k8s/test_api_server.py` uses a real API server."""

from __future__ import annotations

from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from mirror.commands.untaint import _is_warm, remove_taint
from mirror.p2p.discovery.kubernetes import KubernetesApi
from tests.support.ports import free_port
from tests.support.serving import serving

KEY = "skvaller.example/starting"


class FakeApi(KubernetesApi):
    """An API with one node."""

    def __init__(self, spec: dict[str, Any]) -> None:
        self.spec = spec
        self.patches: list[object] = []

    async def call(self, method: str, path: str, document: object = None, media_type: str = "application/json") -> Any:
        assert path == "/api/v1/nodes/n1"
        if method == "PATCH":
            assert media_type == "application/json-patch+json"
            self.patches.append(document)
        return {"metadata": {"name": "n1", "resourceVersion": "7"}, "spec": self.spec}


async def test_only_the_taints_with_the_key_are_removed() -> None:
    other = {"key": "node.kubernetes.io/not-ready", "effect": "NoExecute"}
    api = FakeApi({"taints": [{"key": KEY, "effect": "NoSchedule"}, other, {"key": KEY, "effect": "NoExecute"}]})
    assert await remove_taint(api, "n1", KEY)
    assert api.patches == [
        [
            {"op": "test", "path": "/metadata/resourceVersion", "value": "7"},
            {"op": "replace", "path": "/spec/taints", "value": [other]},
        ]
    ]


async def test_a_node_without_the_taint_is_not_written_to() -> None:
    for spec in ({}, {"taints": None}, {"taints": [{"key": "other", "effect": "NoSchedule"}]}):
        api = FakeApi(spec)
        assert not await remove_taint(api, "n1", KEY)
        assert api.patches == []


@pytest.mark.parametrize(
    ("answer", "is_warm"),
    [
        (JSONResponse({"joined": True}), True),
        (JSONResponse({"joined": False}), False),
        (Response(status_code=404), True),
        (Response(status_code=503), False),
    ],
    ids=["warm", "not yet", "an agent of an earlier release", "stopping"],
)
async def test_a_node_is_warm_when_its_agent_says_so(answer: Response, is_warm: bool) -> None:
    async def prefetch(_: object) -> Response:
        return answer

    async def greeting(_: object) -> Response:
        return Response()

    async with serving(Starlette(routes=[Route("/-/prefetch", prefetch), Route("/v2/", greeting)])) as url:
        assert await _is_warm(url) is is_warm


async def test_a_node_without_an_agent_is_not_warm() -> None:
    assert not await _is_warm(f"http://127.0.0.1:{free_port()}")
