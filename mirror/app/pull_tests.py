"""Connects the test pulls of the outage check to this node's runtime."""

import time
from functools import partial
from typing import TYPE_CHECKING

from mirror.admin.coverage.pull_tests import STARTING_S, NoRuntimeError, PullTests
from mirror.config.runtimes.probe_pulls import ContainerdPulls, DockerPulls
from mirror.config.runtimes.routed_registries import bypassing
from mirror.config.settings.store_choice import CONTAINERD

if TYPE_CHECKING:
    from collections.abc import Collection

    from mirror.app.agent import Agent


def create_pull_tests(agent: Agent) -> PullTests:
    """Create the tests of whether this node's runtime uses the mirror."""
    settings = agent.settings

    async def pull(image: str) -> None:
        if settings.docker_socket:
            await DockerPulls(settings.docker_socket).pull_error(image)
            return
        if settings.store != CONTAINERD:
            raise NoRuntimeError
        from mirror.stores.containerd.runtime import NoCriError  # noqa: PLC0415 (not every agent loads gRPC)

        try:
            await ContainerdPulls(settings.containerd_socket).pull_error(image)
        except NoCriError as error:
            raise NoRuntimeError from error

    configured_at = time.monotonic() + STARTING_S
    return PullTests(pull, partial(bypassed_registries, agent), lambda: time.monotonic() < configured_at)


def bypassed_registries(agent: Agent, registries: Collection[str]) -> set[str]:
    """Return those registries that the runtime's files do not send to the agent. Blocks."""
    docker = agent.settings.docker_socket is not None
    return bypassing(registries, agent.live.settings.registries_dir, agent.settings.client_port, docker=docker)
