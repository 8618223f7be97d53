"""Creates links so that nerdctl still finds a registry's hosts.toml when there is a `_default`.

For `registry.corp`, nerdctl 2 tries `registry.corp_443_`, `registry.corp:443` and `_default` before `registry.corp`.
Our `_default` would therefore hide the operator's settings for that registry, such as its address, certificates or
cache. So this module creates `registry.corp_443_` as a link to the registry's directory. The link's target is spelled
in an unusual way (`./registry.corp/`), so that `unlink` can tell our links from the operator's.

The links are created whether or not nerdctl is installed, because the chart's pod cannot see the node's programs.

With the mirror, `nerdctl login` does not notice a wrong password. Only the pull does.

Source: nerdctl, pkg/imgutil/dockerconfigresolver/hostsstore.go (`hostDirsFromRoot`).
"""

import os
import re
from functools import partial
from typing import TYPE_CHECKING

from mirror.config.runtimes.atomic_files import Action, Change, guarded, is_rehearsed

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

SUFFIX = "_443_"


def link(root: Path, names: Collection[str]) -> list[Change]:
    """Create a link for each directory in `root` that nerdctl would miss, and return the changes.

    `names` lists the existing directories. A link is removed if its directory is gone, or if it would hide a directory
    that the operator has since created for port 443.
    """
    links = {path: path.name.removesuffix(SUFFIX) for path in sorted(root.glob(f"*{SUFFIX}")) if is_link(path)}
    stale = [path for path, name in links.items() if name not in names or f"{name}:443" in names]
    removed = [guarded(path, partial(_unlink, path)) for path in stale]
    registries = [name for name in names if not name.startswith("_") and not re.search(r":\d+$|_\d+_$", name)]
    missing = [name for name in registries if f"{name}:443" not in names and f"{name}{SUFFIX}" not in names]
    return removed + [guarded(root / f"{name}{SUFFIX}", partial(_link, root, name)) for name in missing]


def unlink(root: Path) -> list[Change]:
    """Remove the links that `link` created, and return the changes."""
    return [guarded(path, partial(_unlink, path)) for path in sorted(root.glob(f"*{SUFFIX}")) if is_link(path)]


def _link(root: Path, name: str) -> Change:
    path = root / f"{name}{SUFFIX}"
    if not is_rehearsed():
        path.symlink_to(_target(path))
    return Change(path, Action.CREATED, "nerdctl looks there first")


def _unlink(path: Path) -> Change:
    if not is_rehearsed():
        path.unlink()
    return Change(path, Action.REMOVED)


def is_link(path: Path) -> bool:
    """Whether `link` created this path."""
    return path.is_symlink() and os.readlink(path) == _target(path)  # noqa: PTH115 - a Path would drop the slashes


def _target(path: Path) -> str:
    return f"./{path.name.removesuffix(SUFFIX)}/"
