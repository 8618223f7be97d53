"""Finds the files that the settings name and that the agent's service cannot read, and says what to do about them.

`skvaller install` can read every file. The service runs as root too, but some directories are hidden from it, and it
lacks the capability to ignore permissions (`mirror.config.installation.units`). The remedy is a copy that only root can
read, because most of these files hold secrets.
"""

import os
import shlex
from contextlib import suppress
from dataclasses import dataclass, fields
from itertools import chain, count
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.config.installation.host import hidden_by
from mirror.config.settings.installed import SETTINGS_FILE
from mirror.config.settings.settings import NEVER_SHOWN
from mirror.core.errors import without_credentials
from mirror.core.options import split_command

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from mirror.config.settings.settings import Settings

WRITTEN: Final = frozenset({"layout_dir", "spool_dir", "push_dir", "epoch_file"})
"""The settings whose directories the agent writes to. `skvaller install` checks and creates those itself."""
OF_RUNTIMES: Final = frozenset(
    {"containerd_socket", "containerd_content_dir", "docker_socket", "registries_dir", "registries_conf"}
)
"""The settings that name a path of a runtime, which a copy cannot replace."""
PROVIDER: Final = "prefetch_provider"


@dataclass(frozen=True, slots=True)
class NamedFile:
    """A path that the agent reads, and the setting that names it."""

    setting: str
    path: Path


def named_files(settings: Settings) -> list[NamedFile]:
    """Return the paths that the agent reads because of these settings, apart from the defaults."""
    found = []
    for each in fields(settings):
        value = getattr(settings, each.name)
        if isinstance(value, Path) and value != each.default and each.name not in WRITTEN:
            paths = map(Path, str(value).split(":")) if each.name == "registries_dir" else [value]
            found += [NamedFile(each.name, path) for path in paths]
    if settings.prefetch_provider:
        found.append(NamedFile(PROVIDER, Path(split_command(settings.prefetch_provider)[1][0])))
    for name, registry in settings.registries.items():
        for endpoint in registry.endpoints:
            certificates = chain(endpoint.ca_files, *endpoint.client_certificates)
            found += [NamedFile(f'registries."{name}"', path) for path in certificates if path]
    return list(dict.fromkeys(found))


def hidden_file_warnings(settings: Settings) -> list[str]:
    """Return a warning for each path that the service cannot see on any machine. This opens no file."""
    return [
        f"under systemd, the service cannot read {each.path} ({each.setting}): it does not see files below {hidden}"
        for each in named_files(settings)
        if (hidden := hidden_by(each.path))
    ]


def why_unreadable(path: Path) -> str:
    """Return why the service cannot read a path, or "". A missing file is no reason, because it may be added later."""
    real = Path(os.path.realpath(path))
    if hidden := hidden_by(path) or hidden_by(real):
        return f"it does not see files below {hidden}"
    with suppress(OSError):
        for each in (*reversed(real.parents), real):
            if not _allows_root(each, os.R_OK if each == real else os.X_OK):
                return f"it has no permission for {each}"
    return ""


def _allows_root(path: Path, access: int) -> bool:
    """Whether root has this access without capabilities. An access control list is assumed to allow it."""
    status = path.stat()
    if status.st_uid == 0:
        shift = 6
    elif status.st_gid == 0:
        shift = 3
    else:
        shift = 0
    return bool(status.st_mode >> shift & access) or "system.posix_acl_access" in os.listxattr(path)


def advice(files: Sequence[NamedFile], program: Path, flags: Mapping[str, str | bool]) -> str:
    """Describe these unreadable files, and the steps that make the installation work.

    `flags` has the flags of this run of `skvaller install`, by the names of their settings.
    """
    causes = []
    steps = []
    flags = dict(flags)
    copies: list[Path] = []
    for file in files:
        causes.append(f"the service cannot read {file.path} ({file.setting}): {why_unreadable(file.path)}.")
        if file.setting in {"registry_auth_file", "cache_auth_file"}:
            causes.append("Every user of this machine will be able to pull with it, so prefer a read-only account.")
        if file.setting in OF_RUNTIMES:
            steps.append(f"# Move {file.path} to another directory, and change {file.setting}.")
            continue
        copies.append(copy := _unused_path(file.path, copies))
        mode = "700" if file.setting == PROVIDER else "600"
        steps.append(shlex.join(["install", "-D", "--mode", mode, str(file.path), str(copy)]))
        # --secret-file does not change the setting, and the others have more than a path.
        if file.setting in {"secret_file", PROVIDER} or file.setting.startswith("registries."):
            steps.append(f"# In the setting {file.setting}, replace {file.path} with {copy}.")
        else:
            flags[file.setting] = str(copy)
    steps.append(shlex.join([str(program), "install", *_words(flags)]))
    renew = ", and again when the original changes" if copies else ""
    return "\n".join([*causes, f"Do this as root{renew}:\n", *(f"  {step}" for step in steps)])


def _unused_path(original: Path, taken: Collection[Path]) -> Path:
    """Return a path for a copy beside the settings file, at which it overwrites nothing."""
    names = chain([original.name], (f"{original.stem}-{number}{original.suffix}" for number in count(2)))
    paths = (SETTINGS_FILE.parent / name for name in names)
    return next(path for path in paths if path not in taken and not os.path.lexists(path))


def _words(flags: Mapping[str, str | bool]) -> Iterator[str]:
    """Format flags. A value that may hold a secret is replaced by a placeholder."""
    for name, value in flags.items():
        yield f"--{name.replace('_', '-')}"
        if isinstance(value, str):
            yield f"<your {name}>" if name in NEVER_SHOWN or value != without_credentials(value) else value
