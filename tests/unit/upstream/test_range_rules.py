"""The settings and the client's request decide whether a whole agent downloads a blob in parallel ranges."""

import asyncio

import pytest

from tests.faults.scene import NAME, REPOSITORY, Registry
from tests.support.eager_ranges import EAGER_RANGES
from tests.support.serving import HOST
from tests.unit.push.agents import agents


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "connections", "headers", "is_split"),
    [
        ("", None, {}, False),
        ("", None, {"Range": "bytes=0-"}, True),
        ("", "16", {}, True),
        (",parallel_ranges=true", None, {}, True),
        (",parallel_ranges=false", "4", {"Range": "bytes=0-"}, False),
    ],
)
async def test_a_registry_without_redirects_gets_ranges_only_on_request(
    tmp_path, monkeypatch, rule, connections, headers, is_split
):
    for name, value in EAGER_RANGES.items():
        monkeypatch.setattr(name, value)
    registry = Registry(pause_s=0.02)
    path = registry.put(16_000_000, 1)
    async with await asyncio.start_server(registry.serve, HOST, 0) as server:
        rules = f"{NAME}=http://{HOST}:{server.sockets[0].getsockname()[1]},authorize=open{rule}"
        flags = {"registry_connections": connections} if connections else {}
        async with agents(tmp_path, registries=rules, **flags) as [agent]:
            url = f"http://{HOST}:{agent.settings.client_port}/v2/{REPOSITORY}/{path}?ns={NAME}"
            async with agent.session.get(url, headers=headers) as response:
                is_right = await response.read() == registry.objects[path]
    assert is_right
    assert (len(registry.asked) > 1) == is_split
