"""The rules in force, registry by registry, for people: the page's settings and `skvaller doctor` show them."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from mirror.pull.policy import Authorize

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mirror.pull.policy import Policy


@dataclass(frozen=True, slots=True)
class RuleInForce:
    """What counts for a registry, for those that match a pattern, or (`*`) for all others.

    `protected_by_others`: this node's own rules would let everybody in. `credentials` names what an operator configured
    that lets this node in there, and so everybody who asks it.
    """

    registry: str
    mirror: bool
    tags: str
    authorize: str
    protected_by_others: bool
    credentials: Sequence[str]


def rules_in_force(policy: Policy, credentials: Mapping[str, Sequence[str]]) -> list[dict[str, Any]]:
    """The rules by the name of the registry; `credentials` are what is sent to each besides a client's own."""
    others = {name for rules in policy.others.lists for name, _ in rules}
    rules = []
    for name in sorted({*policy.registries, *others, *credentials, "*"}):
        own = policy.of(name)
        protected = policy.is_protected(name)
        rules.append(
            RuleInForce(
                name,
                own.mirror,
                own.tags.value,
                (Authorize.UPSTREAM if protected else Authorize.OPEN).value,
                protected and not policy.own.covers(name),
                credentials.get(name, ()),
            )
        )
    return [asdict(rule) for rule in rules]
