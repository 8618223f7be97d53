"""The doctor's checks of registries.conf, which podman, skopeo, Buildah and CRI-O read."""

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from mirror.admin.doctor.findings import Finding, Level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.admin.doctor.facts import NodeFacts


def check_podman_files(facts: NodeFacts) -> Iterator[Finding]:
    """Check that the drop-in file for podman takes effect, and is up to date with podman's other configuration."""
    review = facts.podman_review
    if review is None:
        return
    if review.error:
        yield Finding(
            "podman",
            Level.UNKNOWN,
            f"podman's configuration cannot be read: {review.error}",
            "It is unknown whether podman uses the mirror.",
            "Run this as root, and correct the file.",
        )
    if review.outdated:
        yield Finding(
            "podman",
            Level.WARNING,
            "The drop-in for podman is not what `skvaller configure` would write now.",
            "It takes precedence over podman's other files, so later changes to them have no "
            "effect. That includes blocking a registry. After a change in registries.d, signed images may be rejected.",
            f"Run `{review.command}`.",
        )
    for prefix, reason in review.skipped.items():
        yield Finding(
            "podman",
            Level.WARNING,
            f"podman does not use the mirror for {prefix}: {reason}.",
            "podman pulls directly from the registry.",
            "Correct that and run `skvaller configure` again, or leave that registry out.",
        )


def check_podman(facts: NodeFacts) -> Iterator[Finding]:
    """Check that podman uses the port or path at which the agent serves each registry.

    The agent serves a registry under a path that starts with the registry's name, and also on the registry's own port
    if `registry_ports` gives it one.
    """
    if facts.agent is None or not facts.podman:
        return
    ports = facts.agent["registry_ports"]
    mirrored = []
    for mirror in facts.podman:
        # `mirror` sends pulls of the names that start with `prefix` to `location`. `place` is where podman would pull
        # them without a mirror: a registry, possibly with a path.
        registry, slash, path = mirror.place.partition("/")
        agent = urlsplit(facts.agent_url)
        served_at = {f"{agent.netloc}/{mirror.place}"}
        if registry in ports:
            served_at.add(f"{agent.netloc.removesuffix(f':{agent.port}')}:{ports[registry]}{slash}{path}")
        if mirror.location in served_at:
            if registry not in ports and mirror.prefix.partition("/")[0] in ports:
                yield Finding(
                    "podman",
                    Level.WARNING,
                    f"registries.conf redirects {mirror.prefix} to {registry}, which has no port of the agent.",
                    "If that host asks for tokens, as Harbor does, podman pulls from it directly.",
                    f"Add {registry} to the setting registry_ports, and to --registry-ports of `skvaller configure`.",
                )
            elif facts.podman_review is None or mirror.prefix not in facts.podman_review.skipped:
                mirrored.append(mirror.prefix)
            continue
        yield Finding(
            "podman",
            Level.PROBLEM,
            f"podman asks {mirror.location} for {mirror.prefix}, but the agent does not answer for {registry} there.",
            "podman pulls directly from the registry.",
            f"Run `skvaller configure --runtime podman` again, with --registry-ports as the agent has it "
            f"({','.join(f'{name}={port}' for name, port in ports.items()) or 'none'}) or with --registry {registry}.",
        )
    if mirrored:
        yield Finding("podman", Level.OK, f"podman asks the mirror for {', '.join(mirrored)}.")
