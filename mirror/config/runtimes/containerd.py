"""Adds the mirror to containerd's hosts.toml files (`skvaller configure`), and removes it (`skvaller cleanup`).

For each pull, containerd reads `<certs.d>/<registry>/hosts.toml`, or else `<certs.d>/_default/hosts.toml`. So the
mirror goes into `_default`, and into every existing directory, whose pulls would otherwise bypass it.
`mirror.config.runtimes.hosts_toml` describes what is added to a file. If containerd has several directories
(`mirror.config.runtimes.certs_dirs`), our `_default` goes into the last one, so that it hides nothing.

Invariants: a file is replaced atomically, and keeps its mode and owner. A new directory appears together with its file.
A second run changes nothing. `cleanup` restores every file byte for byte. A file that cannot be handled is reported and
left alone, and the others are still handled.

If a directory has certificates (`*.crt`, `*.cert`) but no hosts.toml with a `host` table, containerd uses those
certificates for the registry. Our hosts.toml would end that, so such a directory is skipped. Since 1.7.32 and 2.0,
containerd uses them only if hosts.toml is missing, empty or invalid. The version is not known here, so with those
versions a directory whose file has other keys is skipped needlessly.

Source: containerd docs/hosts.md; core/remotes/docker/config/hosts.go (`loadHostDir`, `getSortedHosts`,
`loadCertFiles`).
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from mirror.config.runtimes import nerdctl
from mirror.config.runtimes.atomic_files import (
    Action,
    Change,
    FileTextError,
    create,
    guarded,
    missing_directories,
    read,
    reason,
    remove,
    replace,
    sweep,
)
from mirror.config.runtimes.certs_dirs import DEFAULT_DIRECTORY, FILE_NAME, registries_in, split
from mirror.config.runtimes.combined_dir import is_theirs, link, place, unlink
from mirror.config.runtimes.hosts_toml import Created, Mirror, has_referrers, hosts_of, with_block, without_block
from mirror.core.oci import InvalidReferenceError, parse_registry
from mirror.core.options import SettingsError
from mirror.upstream.endpoints import Endpoint

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence


class Mode(Enum):
    """Where the mirror goes in a file that has hosts already."""

    PREPEND = "prepend"
    """Before them. They are tried if the mirror does not serve an object."""
    APPEND = "append"
    """After them, and before the registry itself."""
    KEEP = "keep"
    """Nowhere: such a registry is not mirrored."""


@dataclass(frozen=True, slots=True)
class ConfigureOptions:
    """What to configure. Raises `SettingsError` for an invalid option.

    | field | meaning |
    |---|---|
    | `root` | containerd's `config_path`: a directory, or several separated by colons |
    | `mirror` | the URL of the agent's client port |
    | `registries` | the registries that get their own directory, each with its fallback URL |
    | `only_named` | mirror only `registries`; `_default` and other directories are left alone or restored |
    | `transfer_service` | make a list readable for that service too (`mirror.config.runtimes.combined_dir`) |
    | `referrers` | whether the mirror gets that capability; None keeps it, because Docker may share the files |

    A fallback URL of None means `https://<name>`, or `registry-1.docker.io` for docker.io. If the URL is `mirror`,
    pulls never fall back.
    """

    root: Path
    mirror: str = "http://127.0.0.1:29990"
    registries: Mapping[str, str | None] = field(default_factory=dict)
    mode: Mode = Mode.PREPEND
    only_named: bool = False
    transfer_service: bool = True
    referrers: bool | None = None

    def __post_init__(self) -> None:
        if self.only_named and not self.registries:
            raise SettingsError("only the named registries are to be mirrored, but none is named")
        _check_url("mirror", self.mirror)
        for name, url in self.registries.items():
            try:
                parse_registry(name)
            except InvalidReferenceError as error:
                raise SettingsError(f"registry: {name!r} is not allowed; {error}") from error
            if url is not None:
                _check_url(f"registry {name}", url)


def configure(options: ConfigureOptions) -> list[Change]:
    """Put the mirror into every hosts.toml under the root; one result for each file."""
    roots = split(options.root)
    changes = _configure(roots, options)
    if len(roots) > 1 and not is_theirs(roots):
        changes.append(link(roots) if options.transfer_service else unlink(roots))
    elif _extra_root(roots):
        changes += _configure([place(roots)], options)
    return changes


def cleanup(root: Path) -> list[Change]:
    """Take the mirror out of every hosts.toml under the root; one result for each file that had it."""
    roots = split(root)
    changes = [unlink(roots)] if len(roots) > 1 else []
    changes += _cleanup([*roots, *_extra_root(roots)])
    return [change for change in changes if change.action is not Action.UNCHANGED]


def _extra_root(roots: Sequence[Path]) -> list[Path]:
    """The combined directory, if the operator created it and it is not a link to one of `roots`."""
    combined = place(roots)
    same = any(root.exists() and combined.samefile(root) for root in roots) if is_theirs(roots) else True
    return [] if same else [combined]


def _configure(roots: Sequence[Path], options: ConfigureOptions) -> list[Change]:
    try:
        names = {root: registries_in(root) for root in roots}
        home = _home(roots, names)
    except OSError as error:
        return [Change(options.root, Action.FAILED, reason(error))]
    mirrors: dict[Path, Mirror] = {}
    if not options.only_named:
        hiding = {root / DEFAULT_DIRECTORY for root in roots[: roots.index(home)]}
        # No registry begins with an underscore: Spegel keeps in `_backup` what it found.
        existing = [
            root / name
            for root in roots
            for name in names[root]
            if name == DEFAULT_DIRECTORY or not name.startswith("_")
        ]
        mirrors = {each: Mirror(options.mirror) for each in (home / DEFAULT_DIRECTORY, *existing) if each not in hiding}
    for registry, server in options.registries.items():
        mirrors[_directory_of(registry, roots, names, home)] = Mirror(options.mirror, server)
    files = _files([*mirrors, *(root / name for root in roots for name in names[root])])
    changes = _sweep(roots, files)
    # A file that hides other settings is removed only after the new `_default` exists. The files of pushed images come
    # first: they stay the longest, so they must record the directories that were created.
    order = {directory: 0 if mirror.is_registry else 1 for directory, mirror in mirrors.items()}
    for file, directory in sorted(files.items(), key=lambda each: order.get(each[1], 2)):
        if directory in mirrors:
            changes.append(guarded(file, partial(_configure_file, file, mirrors[directory], options)))
        elif (change := guarded(file, partial(_cleanup_file, file))).action is not Action.UNCHANGED:
            changes.append(change)
    # nerdctl needs its links only if there is a `_default`, which hides other directories from it.
    return changes + (nerdctl.unlink(home) if options.only_named else nerdctl.link(home, names[home]))


def _cleanup(roots: Sequence[Path]) -> list[Change]:
    try:
        files = _files(root / name for root in roots for name in registries_in(root))
    except OSError as error:
        return [Change(roots[0], Action.FAILED, reason(error))]
    # Files for which directories were created go last, so that those directories are empty by then.
    in_order = sorted(files, key=_directories_made)
    links = [change for root in roots for change in nerdctl.unlink(root)]
    return _sweep(roots, files) + [guarded(file, partial(_cleanup_file, file)) for file in in_order] + links


def _sweep(roots: Iterable[Path], files: Iterable[Path]) -> list[Change]:
    return [change for root in roots for change in sweep(root, files)]


def _home(roots: Sequence[Path], names: Mapping[Path, Collection[str]]) -> Path:
    """The directory in which we create registry directories.

    containerd stops at the first `_default`. So ours must come after all of the operator's settings: in the first
    directory that has the operator's own `_default`, or else in the last one that exists.
    """
    for root in roots:
        file = root / DEFAULT_DIRECTORY / FILE_NAME
        if DEFAULT_DIRECTORY in names[root] and not _is_ours(file):
            return root
    combined = place(roots)
    if is_theirs(roots):
        same = [root for root in roots if root.exists() and combined.samefile(root)]
        if same:
            return same[0]
    return next((root for root in reversed(roots) if root.exists()), roots[0])


def _is_ours(file: Path) -> bool:
    """Whether we created the file and it contains only our block."""
    try:
        base, made = without_block(read(file) or "")
    except FileTextError:
        return False
    return made is not None and made.file and not base


def _configure_file(file: Path, mirror: Mirror, options: ConfigureOptions) -> Change:
    if file.is_symlink():
        return Change(file, Action.FAILED, "it is a symbolic link to nothing")
    old, mode = read(file), options.mode
    referrers = has_referrers(old or "", mirror.url) if options.referrers is None else options.referrers
    mirror = Mirror(mirror.url, mirror.server, referrers)
    base, made = without_block(old or "")
    if made is None:
        made = Created(old is None, len(missing_directories(file)))
    if not mirror.is_registry and (skipped := _why_skip(file, base, mode)):
        if old is not None and old != base:
            _put_back(file, base, made)
        return Change(file, Action.SKIPPED, skipped)
    if not mirror.is_registry and mirror.url in (hosts_of(base) or ()):
        return Change(file, Action.UNCHANGED, "it already lists the mirror")
    new = with_block(base, mirror, made, first=mode is not Mode.APPEND)
    if new == old:
        return Change(file, Action.UNCHANGED)
    if old is None:
        create(file, new)
        return Change(file, Action.CREATED)
    replace(file, new)
    return Change(file, Action.CHANGED)


def _why_skip(file: Path, text: str, mode: Mode) -> str:
    hosts = hosts_of(text)
    if hosts:
        return "it has hosts of its own, which are kept" if mode is Mode.KEEP else ""
    if hosts is not None or not _has_certificates(file.parent):
        return ""
    return (
        "the certificates beside it would no longer be used; name them in a hosts.toml with a [host] table, "
        "then configure again"
    )


def _cleanup_file(file: Path) -> Change:
    text = read(file)
    base, made = without_block(text or "")
    if made is None:
        return Change(file, Action.UNCHANGED)
    return _put_back(file, base, made)


def _put_back(file: Path, base: str, made: Created) -> Change:
    """Restore the file's text without our block. Remove the file if we created it and nothing else is in it."""
    if not made.file or base:
        replace(file, base)
        return Change(file, Action.RESTORED)
    remove(file, made.directories)
    return Change(file, Action.REMOVED)


def _directory_of(registry: str, roots: Sequence[Path], names: Mapping[Path, Collection[str]], home: Path) -> Path:
    """The directory that containerd reads for a registry: the first that exists, or else a new one in `home`."""
    registry = parse_registry(registry)
    host, colon, port = registry.rpartition(":")
    without_colon = f"{host}_{port}_" if colon else registry
    for root in roots[: roots.index(home) + 1]:
        for name in (without_colon, registry):
            if name in names[root]:
                return root / name
    return home / registry


def _files(directories: Iterable[Path]) -> dict[Path, Path]:
    """The real path of each directory's hosts.toml, without duplicates. Symbolic links are followed and kept.

    A dangling link is not followed, because we must not create its target.
    """
    files: dict[Path, Path] = {}
    for directory in directories:
        file = directory / FILE_NAME
        real = Path(os.path.realpath(file))
        files.setdefault(file if file.is_symlink() and not real.exists() else real, directory)
    return files


def _directories_made(file: Path) -> int:
    try:
        made = without_block(read(file) or "")[1]
    except (FileTextError, OSError):
        return 0
    return made.directories if made is not None else 0


def _has_certificates(directory: Path) -> bool:
    return directory.exists() and any(entry.suffix in {".crt", ".cert"} for entry in directory.iterdir())


def _check_url(name: str, url: str) -> None:
    try:
        Endpoint.read_url(url)
        if not re.fullmatch(r"[!#-\[\]-~]+", url):
            raise ValueError("printable ASCII without quotes or backslashes")
    except ValueError as error:
        raise SettingsError(f"{name}: {url!r} is not allowed; it takes {error}") from error
