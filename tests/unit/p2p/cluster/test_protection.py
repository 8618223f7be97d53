"""The most specific rule applies to a registry, and agents of 0.15.0 learn the rules `authorize = "upstream"`."""

import time

import pytest

from gossip.state import or_set
from mirror.p2p.cluster.index import Cluster
from mirror.p2p.cluster.protection import RULES_BYTES_MAX, find_rule, protection_keys
from tests.support.gating import lone_node

CORP = (("registry.corp", True),)


@pytest.mark.parametrize(
    ("registry", "names", "found"),
    [
        ("registry.corp:5000", ["*", "*.corp", "registry.corp", "*:5000", "registry.corp:5000"], "registry.corp:5000"),
        ("registry.corp:5000", ["*", "*.corp", "registry.corp", "*:5000"], "*:5000"),
        ("registry.corp:5000", ["*", "*.corp", "registry.corp"], "registry.corp"),
        ("registry.corp:5000", ["*", "*.corp", "registry.corp:6000"], "*.corp"),
        ("registry.corp:5000", ["*", "*5000"], "*5000"),
        ("registry.corp", ["*", "registry.corp:5000"], "*"),
        ("registry.corp", ["reg*", "*.corp"], "reg*"),
        ("[fd00::7]:5000", ["[fd00::7]"], "[fd00::7]"),
        ("docker.io", ["*.corp"], ""),
    ],
)
def test_the_most_specific_rule_applies_to_a_registry(registry: str, names: list[str], found: str) -> None:
    assert find_rule(registry, names) == found


@pytest.mark.parametrize(
    ("rules", "keys"),
    [
        ((("docker.io", False),), []),
        ((*CORP, ("docker.io", False)), [b"Pregistry.corp"]),
        ((("*", True), ("docker.io", False), ("*.open", False)), [b"P*,!docker.io,!*.open"]),
        ((("a.*", False), ("*.corp", True)), [b"P!a.*,*.corp"]),
        ((("[fd00::7]:5000", True), ("a b,!", True)), [b"P[fd00::7]:5000,a%20b%2C%21"]),
    ],
)
def test_the_keys_have_the_form_that_the_last_release_reads(rules, keys) -> None:
    assert protection_keys(rules) == keys


def test_many_rules_are_split_over_keys_that_each_repeat_the_exceptions() -> None:
    names = [f"registry-{number}.corp" for number in range(200)]
    keys = protection_keys((*((name, True) for name in names), ("*.example", True), ("open.example", False)))
    assert max(map(len, keys)) <= RULES_BYTES_MAX + 1
    assert all(key.endswith(b",!open.example") for key in keys)
    assert [name for key in keys for name in key[1:].decode().split(",")[:-1]] == [*names, "*.example"]


def test_rules_are_advertised_once_they_fit_and_until_they_are_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(or_set, "KEYS_PER_OWNER_MAX", 1)
    node = lone_node()
    cluster = Cluster(node, time.monotonic)
    node.add(b"another key")
    cluster.advertise_rules(CORP)
    assert not node.holds(b"Pregistry.corp")
    node.remove(b"another key")
    cluster.advertise_rules(CORP)
    assert node.holds(b"Pregistry.corp")
    cluster.advertise_rules(())
    assert not node.holds(b"Pregistry.corp")


def test_too_many_exceptions_are_cut_so_that_the_protecting_rule_still_fits() -> None:
    (key,) = protection_keys((("*", True), *((f"{number:0100}.open", False) for number in range(20))))
    assert key.startswith(b"P*,!")
    assert len(key) <= RULES_BYTES_MAX
