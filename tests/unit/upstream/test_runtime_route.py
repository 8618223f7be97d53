"""The agent leaves a download to the runtime only if the runtime has the same route to the registry."""

from __future__ import annotations

import pytest

from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries

REGISTRY, CACHE = Endpoint("https://registry.test"), Endpoint("https://cache.test")


@pytest.mark.parametrize(
    ("rule", "hosts", "expected"),
    [
        pytest.param((), ExistingHosts(mirrors=(CACHE,)), True, id="no rule"),
        pytest.param((CACHE, REGISTRY), ExistingHosts(mirrors=(CACHE,)), True, id="both know the cache"),
        pytest.param((CACHE,), ExistingHosts(itself=CACHE), True, id="both know the address"),
        pytest.param((CACHE, REGISTRY), ExistingHosts(), False, id="only the agent knows the cache"),
        pytest.param((CACHE,), ExistingHosts(), False, id="only the agent knows the address"),
        pytest.param((Endpoint(REGISTRY.url, headers=(("Key", "a"),)),), ExistingHosts(), False, id="own credentials"),
    ],
)
def test_the_runtime_lacks_a_route_that_only_a_rule_names(rule, hosts, expected):
    registries = Registries({"registry.test": rule}, {"registry.test": hosts})
    assert registries.runtime_has_route("registry.test") == expected
