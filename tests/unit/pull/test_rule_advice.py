"""An operator who sets a rule in the table that a message names keeps all other rules."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from mirror.admin.doctor.cluster_checks import check_cut_off, check_upstream
from mirror.config.settings.registry_table import combine, read_tables, split_words
from mirror.core.oci import Digest
from mirror.pull.policy import Deleted, Policy
from mirror.pull.policy_overview import effective_rules, table_in
from mirror.pull.tag_resolution import judge_deletion
from tests.unit.admin.doctor.healthy_node import WELL

KEEP = {"refused": "keep"}


def policy_of(tables, *flags):
    for flag in flags:
        tables = combine(tables, split_words(flag))
    return Policy({name: each.policy for name, each in read_tables(tables).items()})


@pytest.mark.parametrize("flag_count", range(3))
@pytest.mark.parametrize(
    ("tables", "registry", "table"),
    [
        ({}, "hub.test", "hub.test"),
        ({"*": KEEP, "*.corp": {}}, "hub.test", "hub.test"),
        ({"*.test": KEEP}, "hub.test", "*.test"),
        ({"*.test": {}, "hub.test": KEEP}, "hub.test", "hub.test"),
        ({"hub.test": KEEP}, "hub.test:5000", "hub.test"),
        ({"*.test": KEEP, "*": {"exclude": ["hub.test/team/*"]}}, "hub.test", "*.test"),
    ],
)
def test_following_the_advice_changes_only_that_rule(tables, registry, table, flag_count):
    flags = [f"{registry}=https://cache.test"] * flag_count
    before = policy_of(tables, *flags)
    assert before.table_of(registry) == table_in(effective_rules(before, {registry: ["X-Key"]}), registry) == table
    after = policy_of(tables | {table: tables.get(table, {}) | {"deleted": "keep"}}, *flags)
    assert after.of(registry) == replace(before.of(registry), deleted=Deleted.KEEP)


def test_the_log_of_a_deleted_tag_names_the_pattern():
    known = SimpleNamespace(last=Digest.of(b""), recalled=False)
    assert '[registries."*.test"]' in judge_deletion(known, lambda _: 1, policy_of({"*.test": KEEP}), "hub.test").reason


@pytest.mark.parametrize(
    ("check", "key"), [(check_cut_off, "cut_off_registries"), (check_upstream, "silent_registries")]
)
def test_advice_that_needs_a_new_table_says_which_rules_to_repeat(check, key):
    rules = effective_rules(policy_of({"*.test": KEEP}), {})
    failures = dict.fromkeys(["hub.test", "quay.io"], "unknown certificate")
    covered, other = check(replace(WELL, agent={"registries": rules, key: failures}))
    assert 'repeat the rules of [registries."*.test"]' in covered.remedy
    assert "repeat" not in other.remedy
