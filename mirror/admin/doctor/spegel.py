"""Finds what Spegel has left in containerd's `config_path`, and says how to remove it.

Spegel moves the operator's directories into `_backup`, and writes its own hosts.toml files. Its uninstall hook undoes
that, but misses nodes that are down. The remedy is a shell command that deletes nothing. It also runs in the chart's
`hosts` container, because nodes such as those of Talos have no shell.

Source: Spegel, `backupConfig` and `templateHosts`.
"""

import re
import shlex
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.admin.doctor.facts import SpegelLeftovers
from mirror.admin.doctor.findings import Finding, Level
from mirror.config.runtimes.atomic_files import FileTextError, read
from mirror.config.runtimes.certs_dirs import FILE_NAME, registries_in, split
from mirror.config.runtimes.hosts_toml import without_block
from mirror.core.paths import exists

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from mirror.admin.doctor.facts import NodeFacts

BACKUP: Final = "_backup"
_SIGNATURE: Final = re.compile(r"^(?:\[host\.'http://.*:3002[01]'\]|dial_timeout = '200ms')$", re.MULTILINE)
"""Matches Spegel's default ports, or the timeout that its newer releases write for any port."""


def find_leftovers(config_path: Path) -> Iterator[SpegelLeftovers]:
    """Yield the leftovers in each directory that has Spegel's backup. Blocks."""
    for root in split(config_path):
        with suppress(OSError):
            saved = sorted(entry.name for entry in (root / BACKUP).iterdir())
            texts = {name: _text(root / name) for name in registries_in(root) if not (root / name).is_symlink()}
            # A saved directory also replaces one that has only our block, but not one that was written since.
            written = [
                name for name, text in texts.items() if _SIGNATURE.search(text or "") or (text == "" and name in saved)
            ]
            restored = [name for name in saved if name in written or not exists(root / name)]
            yield SpegelLeftovers(root, tuple(written), tuple(restored))


def check_spegel(facts: NodeFacts) -> Iterator[Finding]:
    """Warn about Spegel's leftovers."""
    for each in facts.spegel:
        steps = [
            f"cd {shlex.quote(str(each.root))}",
            "old=$(mktemp -d .spegel-XXXXXX)",
            f"mv -- {shlex.join([BACKUP, *each.written])} $old",
            *(f"mv $old/{BACKUP}/{shlex.quote(name)} ." for name in each.saved),
        ]
        yield Finding(
            "spegel",
            Level.WARNING,
            f"Spegel has left files in {each.root}: {', '.join([BACKUP, *each.written])}.",
            f"Pulls may still try Spegel, and the registry settings that it moved to {BACKUP} do not apply.",
            "Uninstall Spegel. Run this in the `hosts` container of this node's pod, and then delete the pod. Without "
            f"the chart, run it as root, and then `skvaller configure`.\n\nsh -c {shlex.quote(' && '.join(steps))}",
        )


def _text(directory: Path) -> str | None:
    """A directory's hosts.toml without our block, or None if it cannot be read."""
    try:
        text = read(directory / FILE_NAME)
        return None if text is None else without_block(text)[0]
    except OSError, FileTextError:
        return None
