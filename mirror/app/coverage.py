"""Connects the report on running images to the agent's index, sources and metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.admin.coverage.assessment import Assessor
from mirror.admin.coverage.report import CoverageReport
from mirror.config.runtimes.routed_registries import bypassing
from mirror.core.content.source import FirstOf
from mirror.core.oci import Digest, parse_image_name

if TYPE_CHECKING:
    from collections.abc import Collection

    from mirror.app.agent import Agent
    from mirror.app.sources import Sources


def create_coverage(agent: Agent, sources: Sources) -> CoverageReport:
    """Create the report that says which running images would survive an outage."""

    def pushed_keys(name: str) -> list[bytes] | None:
        repository, reference = parse_image_name(name)
        if repository.registry not in sources.push.registries:
            return None
        from mirror.push.catalog import object_key  # noqa: PLC0415 (an agent without push does not load it)

        digest = str(reference) if isinstance(reference, Digest) else sources.push.digest_of_tag(name)
        return [object_key(Digest.parse(digest))] if digest else []

    def bypassed(registries: Collection[str]) -> set[str]:
        port, docker = agent.settings.client_port, agent.settings.docker_socket is not None
        return bypassing(registries, agent.live.settings.registries_dir, port, docker=docker)

    assessor = Assessor(agent.node, FirstOf([sources.holdings, sources.peers]), agent.policy, pushed_keys)
    export = agent.metrics.unservable_running_images.set
    return CoverageReport(agent.node, agent.cluster.uses, assessor, bypassing=bypassed, export=export)
