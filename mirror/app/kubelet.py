"""Asks this node's kubelet for its disk thresholds, and passes them to the disk guard. Nothing waits for the answer.

The last answer is saved. An agent that restarts while the kubelet or the API server is down would otherwise release
pins at the platform's levels.
"""

import asyncio
import logging
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import orjson

from mirror.core.disk import DiskGuard
from mirror.core.kubelet_thresholds import KubeletThresholds
from mirror.core.options import SettingsError, read_free_min
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from pathlib import Path
    from typing import NoReturn

    from mirror.config.settings.settings import Settings

POLL_INTERVAL_S_MIN: Final = 5.0
"""The first pause after a failure, which then doubles. A new node's kubelet may still wait for its certificate."""
POLL_INTERVAL_S_MAX: Final = 900.0
"""The pause after an answer. The kubelet may restart with other thresholds while the agent runs."""

log = logging.getLogger("mirror.app")


def asks_kubelet(settings: Settings) -> bool:
    """Whether the agent reads its kubelet's thresholds. A job agent has the name of its pod, not of a Node."""
    return settings.read_node and not settings.job_registries


def create_guard(settings: Settings) -> DiskGuard:
    """Return the agent's disk guard, with the thresholds that an earlier run saved."""
    guard = DiskGuard(settings.disk_free_min, is_guess=_is_from_platform(settings))
    if asks_kubelet(settings) and (file := _file(settings)):
        with suppress(OSError, ValueError, KeyError, TypeError):
            guard.thresholds = KubeletThresholds.parse(orjson.loads(file.read_bytes())[settings.name])
    return guard


async def follow_kubelet(guard: DiskGuard, settings: Settings) -> NoReturn:
    """Poll the kubelet until cancelled."""
    from mirror.p2p.discovery.kubernetes import ApiError, KubernetesApi  # noqa: PLC0415 (it loads the HTTP client)

    pause_s = POLL_INTERVAL_S_MIN
    while True:
        try:
            thresholds = KubeletThresholds.parse(await KubernetesApi(os.environ).kubelet_configuration(settings.name))
        except (ApiError, SettingsError, ValueError) as error:
            if not guard.thresholds_error:
                log.info("the agent cannot read its kubelet's disk thresholds: %s", error)
            guard.thresholds_error = str(error)
        else:
            guard.thresholds_error = ""
            pause_s = POLL_INTERVAL_S_MAX
            if thresholds != guard.thresholds:
                guard.thresholds = thresholds
                await _save(thresholds, settings)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_INTERVAL_S_MAX)


def _is_from_platform(settings: Settings) -> bool:
    """Whether `disk_free_min` has the value that the chart's `platform` gave it."""
    try:
        return settings.disk_free_min == read_free_min(os.environ["CHART_PLATFORM_FREE_MIN"])
    except KeyError, ValueError:
        return False


async def _save(thresholds: KubeletThresholds, settings: Settings) -> None:
    """Save the thresholds under the node's name, because a node image may contain the file."""
    if file := _file(settings):
        try:
            await in_thread(file.write_bytes, orjson.dumps({settings.name: thresholds.configuration()}))
        except OSError as error:
            log.warning("%s: %s; after a restart, the agent needs the kubelet for its disk thresholds", file, error)


def _file(settings: Settings) -> Path | None:
    return settings.epoch_file and settings.epoch_file.with_name(f"{settings.epoch_file.name}.kubelet")
