"""The overview shows each registry's effective rules, and names the credentials that all clients share."""

from pathlib import Path

from mirror.pull.policy import Authorize, Policy, RegistryPolicy
from mirror.pull.policy_overview import effective_rules
from mirror.upstream.endpoints import FOR_ALL, Endpoint, ExistingHosts, Registries


def test_the_effective_rules_are_listed_for_each_registry() -> None:
    own = {"registry.corp": Authorize.UPSTREAM, "open.corp": Authorize.OPEN}
    policy = Policy({name: RegistryPolicy(authorize=rule) for name, rule in own.items()})
    rules = {each["registry"]: each for each in effective_rules(policy, {"docker.io": ["X-Api-Key"]})}
    assert {name: each["authorize"] for name, each in rules.items()} == {
        "*": "default",
        "docker.io": "default",
        "open.corp": "open",
        "registry.corp": "upstream",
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
