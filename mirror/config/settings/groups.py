"""The settings by topic, in the order of `skvaller serve --help` and of the manual."""

from dataclasses import Field, fields
from fnmatch import filter as matching
from typing import Any, Final

from mirror.config.settings.settings import Settings

_GROUPS: Final = {
    "Common settings": (
        "seeds secret_file address zone registries registry_auth_file prefetch_copies prefetch_rollouts push "
        "disk_free_min"
    ),
    "Cluster and ports": (
        "name cluster read_node *_address client_port low_ports peer_port publish_port router_port metrics_port epoch_*"
    ),
    "Runtime and registries": "mirroring store containerd_* docker_* registr* cache_* upstream_*",
    "Disk space": "layout_* spool_* kubelet_*",
    "Prefetching": "prefetch_*",
    "Pushed images": "push_*",
    "CI jobs": "job_*",
    "Security": "commands_need_secret encrypt peer_* page_* verify",
    "Logging": "log_*",
    "Tuning": "*",
}
"""Maps each group's title to patterns for setting names. A setting belongs to the first group that matches it."""


def grouped_settings() -> dict[str, list[Field[Any]]]:
    """Return the settings by the title of their group. Each setting appears once."""
    left = {setting.name: setting for setting in fields(Settings)}
    return {
        title: [left.pop(name) for pattern in patterns.split() for name in matching(left, pattern)]
        for title, patterns in _GROUPS.items()
    }
