"""Finds *gaps*: the conditions of the whole cluster under which images go without their spare copies."""

import os
import time
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from mirror.admin.coverage.causes import DISK_ADVICE, LIMIT_ADVICE
from mirror.admin.coverage.chart_values import with_chart_values
from mirror.admin.coverage.totals import some_names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from mirror.config.settings.settings import Settings
    from mirror.prefetch.cover.listed import ListedImages

FIRST_LIST_S_MAX: Final = 600.0
"""The time after an agent's start in which a missing list is normal. The pod must run, and a kubelet mount its list."""

_CHECK_JOB: Final = "Read the pod's log with `kubectl --namespace skvaller logs deployment/skvaller-workloads`."


class Gap(StrEnum):
    """A gap, by its name in JSON and in the metric."""

    NO_LASTING_NODE = "no_lasting_node"
    NO_SPACE = "no_space"
    LIST_MISSING = "list_missing"
    LIST_STALE = "list_stale"
    LIST_CUT = "list_cut"
    MALFORMED_NAME = "malformed_name"


INCOMPLETE_LIST: Final = frozenset({Gap.LIST_MISSING, Gap.LIST_STALE, Gap.LIST_CUT})
"""The gaps with which workloads may need images that the report does not know."""


def lasting_gaps(settings: Settings, lasting: Collection[str]) -> Iterator[dict[str, str]]:
    """Report settings for lasting nodes that match no node."""
    chosen = [name for name in ("prefetch_copies_nodes", "prefetch_copies_selector") if getattr(settings, name)]
    if settings.prefetch_copies and chosen and not lasting:
        yield _gap(
            Gap.NO_LASTING_NODE,
            with_chart_values(f"No node matches {' or '.join(chosen)}, so an autoscaler may delete every spare copy."),
            "Choose nodes that stay and that run an agent. `skvaller members` lists the agents.",
        )


def lasting_hints(lasting: Mapping[str, Collection[str]]) -> Iterator[dict[str, str]]:
    """Report each platform that has only one lasting node. That costs traffic and no cover, so it is no gap."""
    for platform, names in sorted(lasting.items()):
        if len(names) == 1:
            yield {
                "hint": "one_lasting_node",
                "what": f"{some_names(names)} is the only permanent node for {platform}, so any second copy is made "
                "again whenever its node is replaced.",
                "remedy": "Choose two permanent nodes in two zones, each with space for all images.",
            }


def space_gaps(full: Collection[str], at_limit: Collection[str]) -> Iterator[dict[str, str]]:
    """Report the nodes on which a missing copy does not fit. On those `at_limit`, free disk space would not help."""
    if at_limit:
        yield _gap(Gap.NO_SPACE, f"Spare copies have reached their limit on {some_names(at_limit)}.", LIMIT_ADVICE)
    if full := set(full).difference(at_limit):
        yield _gap(
            Gap.NO_SPACE,
            f"Spare copies do not fit on {some_names(full)}, or were released there because pods needed the space.",
            DISK_ADVICE,
        )


def list_gaps(listed: ListedImages, uptime_s: float) -> Iterator[dict[str, str]]:
    """Report what is wrong with the list of the workloads' images."""
    subject = "The list of the workloads' images"
    workloads = listed.workloads
    now = time.time()
    names = os.environ.get("CHART_WORKLOAD_SECRETS")
    is_awaited = listed.awaits_workloads
    if workloads and names and names != (listed.secrets and listed.secrets.names):
        subject = "The list with the checks of the workloads' pull secrets"
        is_awaited = True
    if listed.problem:
        gap = Gap.LIST_STALE if workloads else Gap.LIST_MISSING
        yield _gap(gap, f"{subject} cannot be read: {listed.problem}.", _CHECK_JOB)
    elif is_awaited and uptime_s < FIRST_LIST_S_MAX:
        remedy = "That takes about two minutes. `skvaller images --at-risk --wait` waits for it."
        yield _gap(Gap.LIST_MISSING, f"{subject} has not arrived yet.", remedy, "hint")
    elif is_awaited:
        yield _gap(Gap.LIST_MISSING, f"{subject} has not arrived.", _CHECK_JOB)
    elif workloads and workloads.is_stale(now):
        hours = (now - workloads.written_at) / 3600
        yield _gap(Gap.LIST_STALE, f"{subject} is stale: it was written {hours:,.0f} hours ago.", _CHECK_JOB)
    if workloads and workloads.cut:
        yield _gap(
            Gap.LIST_CUT,
            f"{subject} was cut at its limit, and lacks {workloads.cut:,} of them. Current revisions come first.",
            "Delete unused workloads, or lower their revisionHistoryLimit.",
        )
    if workloads and workloads.malformed:
        yield _gap(
            Gap.MALFORMED_NAME,
            f"Malformed image names in workloads are skipped: {some_names([*map(repr, workloads.malformed)])}.",
            "Correct the names. If a webhook replaces them, add the real ones to prefetch_copies_images.",
            "hint",  # no registry could serve such a name either
        )


def _gap(gap: Gap, what: str, remedy: str, level: str = "warning") -> dict[str, str]:
    return {"gap": gap, "level": level, "what": what, "remedy": with_chart_values(remedy)}
