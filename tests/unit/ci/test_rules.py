"""Which names the mirror port may ask a registry about."""

from pathlib import Path
from types import SimpleNamespace

from mirror.ci.rules import JobRules
from mirror.core.oci import Repository, Tag
from mirror.pull.policy import Policy, RegistryPolicy
from mirror.upstream.endpoints import Endpoint


def allows(registry: str = "docker.io", policy: Policy | None = None, **endpoint) -> bool:
    registries = SimpleNamespace(endpoints=lambda name: [Endpoint(f"https://{name}", **endpoint)])
    rules = JobRules({"docker.io", "pushed.test"}, {"pushed.test"}, registries, lambda: policy or Policy())
    return rules.allows(Repository(registry, "team/app"), Tag("v1"))


def test_only_listed_registries_that_take_no_pushes_are_allowed() -> None:
    assert [allows(each) for each in ("docker.io", "docker.io:8080", "quay.io", "pushed.test")] == [True] + [False] * 3


def test_a_registry_that_the_agent_asks_with_credentials_proves_nothing() -> None:
    assert not allows(headers=(("Authorization", "Basic c2VjcmV0"),))
    assert not allows(client_certificates=((Path("client.pem"), None),))


def test_filters_and_the_kill_switch_apply() -> None:
    assert not allows(policy=Policy(mirroring=False))
    assert not allows(policy=Policy({"docker.io": RegistryPolicy(exclude=("team/*",))}))
