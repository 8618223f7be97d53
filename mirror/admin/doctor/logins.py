"""Says which images the agent's own logins open to the pods on this node (`mirror.admin.api.logins`)."""

from typing import TYPE_CHECKING

from mirror.admin.coverage.chart_values import with_chart_values
from mirror.admin.doctor.findings import Finding, Level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.admin.doctor.facts import NodeFacts


def check_logins(facts: NodeFacts) -> Iterator[Finding]:
    """Report each login file. An open login is only a hint, because the operator has chosen it."""
    for setting, scopes in facts.logins.items():
        if hosts := ", ".join(scopes["open"]):
            only_caches = " This file applies only to hosts that are caches." if setting == "cache_auth_file" else ""
            yield Finding(
                "login",
                Level.HINT,
                f"Every pod and process on this node can pull whatever the agent's credentials may pull from {hosts}.",
                f"The agent uses {setting}. Pods still need their pull secrets while it is down.{only_caches}",
                with_chart_values(
                    "Use a read-only account that sees only the images that all pods may have. If pods have pull "
                    "secrets, move the credentials to prefetch_auth_file, which opens nothing."
                ),
            )
        if hosts := ", ".join(scopes["protected"]):
            yield Finding("login", Level.OK, f'{setting} opens nothing at {hosts}, because of authorize = "upstream".')
        if not scopes["open"] and not scopes["protected"]:
            yield Finding(
                "login",
                Level.WARNING,
                f"{setting} is set, but the agent finds no credentials in that file.",
                "Nodes may have to download private layers from the registry themselves.",
                'The file must contain {"auths": {"HOST": {"username": "...", "password": "..."}}}, because the agent '
                "does not run credential helpers. On a plain machine, `skvaller install --dry-run` says if the service "
                "cannot read it.",
            )
