"""The overview shows each registry's effective rules, and names the credentials that all clients share."""

from __future__ import annotations

from pathlib import Path

from mirror.p2p.cluster.protection import Protection
from mirror.pull.policy import Authorize, Policy, RegistryPolicy
from mirror.pull.policy_overview import effective_rules
from mirror.upstream.endpoints import FOR_ALL, Endpoint, ExistingHosts, Registries


def test_the_effective_rules_are_listed_for_each_registry() -> None:
    own = {"registry.corp": RegistryPolicy(authorize=Authorize.UPSTREAM), "open.corp": RegistryPolicy()}
    policy = Policy(own, others=Protection.of([("open.corp", True), ("quay.io", True)]))
    rules = {each["registry"]: each for each in effective_rules(policy, {"docker.io": ["X-Api-Key"]})}
    assert {name: (each["authorize"], each["protected_by_others"]) for name, each in rules.items()} == {
        "*": ("open", False),
        "docker.io": ("open", False),
        "open.corp": ("upstream", True),
        "quay.io": ("upstream", True),
        "registry.corp": ("upstream", False),
    }
    assert rules["docker.io"]["credentials"] == ["X-Api-Key"]


def test_configured_credentials_are_named_without_their_values() -> None:
    keyed = Endpoint("https://cache.corp", headers=(("X-Api-Key", "secret"), ("Authorization", "Basic secret")))
    certified = Endpoint("https://registry.corp", client_certificates=((Path("/etc/me.pem"), None),))
    registries = Registries({"registry.corp": (certified,)}, {FOR_ALL: ExistingHosts((keyed,))})
    assert registries.credentials == {
        "*": ["X-Api-Key", "Authorization"],
        "registry.corp": ["the certificate /etc/me.pem"],
    }
