"""`skvaller configure` and `skvaller cleanup`: lead containerd to the mirror, and leave no trace.

containerd reads, for each pull, `<certs.d>/<registry>/hosts.toml`, else `<certs.d>/_default/hosts.toml`. So the
mirror goes into `_default` and into every directory that exists, whose pulls would bypass it otherwise. Files stay
the operator's: see `mirror.config.runtimes.hosts_toml` for what is put into them. Where containerd has several such
directories (`mirror.config.runtimes.certs_dirs`), a `_default` of ours is in the last of them, so that it hides
nothing.

Invariants: a file is replaced whole or not at all, and keeps its mode and owner; a new directory appears with its
file in it; a second run changes nothing; what `cleanup` leaves is, byte for byte, what was there before. Files
that cannot be handled are told and left alone, and the others are handled.

Where a directory has certificates (`*.crt`, `*.cert`) but no hosts.toml with a `host` table, containerd uses these for
the registry, and a hosts.toml of ours would end that. Such directories are skipped. Since 1.7.32 and 2.0 containerd
does so only where hosts.toml is not there, is empty or cannot be parsed. Which one will read the file is not known
here, so with these a directory that has other keys and such certificates is skipped for nothing.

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
    """In front of them: they are asked when the mirror does not give an object."""
    APPEND = "append"
    """Behind them, and before the registry itself."""
    KEEP = "keep"
    """Nowhere: such a registry is not mirrored."""


@dataclass(frozen=True, slots=True)
class ConfigureOptions:
    """What to configure.

    `root` is containerd's `config_path` (certs.d): a directory, or several with colons between them. With
    `transfer_service` a list is made readable for that service too (`mirror.config.runtimes.combined_dir`). `mirror` is
    the URL of the agent's client face. `registries` names registries that get a directory of their own, each with the
    URL at which containerd finds it when the mirror does not answer; None where that is `https://<name>`, as containerd
    assumes (and knows of docker.io that it is `registry-1.docker.io`). If that URL is `mirror`, pulls never fall back.
    With `only_named` these are the only ones: `_default`, and what else is there, is left alone, or put back as it was.
    `referrers` says whether the mirror gets that capability. None leaves it as it is: Docker may share the files.
    Raises `SettingsError`.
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
    """The directory that an operator has made for the transfer service, unless it is one of the others."""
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
    # What hides other settings goes when the new `_default` is there. The files of pushed images come first: they stay
    # the longest, so they have to remember the directories that were made.
    order = {directory: 0 if mirror.is_registry else 1 for directory, mirror in mirrors.items()}
    for file, directory in sorted(files.items(), key=lambda each: order.get(each[1], 2)):
        if directory in mirrors:
            changes.append(guarded(file, partial(_configure_file, file, mirrors[directory], options)))
        elif (change := guarded(file, partial(_cleanup_file, file))).action is not Action.UNCHANGED:
            changes.append(change)
    # Beside a `_default`, which hides other directories from nerdctl.
    return changes + (nerdctl.unlink(home) if options.only_named else nerdctl.link(home, names[home]))


def _cleanup(roots: Sequence[Path]) -> list[Change]:
    try:
        files = _files(root / name for root in roots for name in registries_in(root))
    except OSError as error:
        return [Change(roots[0], Action.FAILED, reason(error))]
    # A file goes after those that lie in directories made for it: then these directories are empty.
    in_order = sorted(files, key=_directories_made)
    links = [change for root in roots for change in nerdctl.unlink(root)]
    return _sweep(roots, files) + [guarded(file, partial(_cleanup_file, file)) for file in in_order] + links


def _sweep(roots: Iterable[Path], files: Iterable[Path]) -> list[Change]:
    return [change for root in roots for change in sweep(root, files)]


def _home(roots: Sequence[Path], names: Mapping[Path, Collection[str]]) -> Path:
    """Where directories of ours go: containerd looks no further than to the first `_default`.

    So ours has to come after all that an operator has set: it is in the last directory that is there.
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
    """Whether nobody but us has written into the file."""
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
    """Leave in the file what is not ours, or nothing of it at all when nobody else wrote into it."""
    if not made.file or base:
        replace(file, base)
        return Change(file, Action.RESTORED)
    remove(file, made.directories)
    return Change(file, Action.REMOVED)


def _directory_of(registry: str, roots: Sequence[Path], names: Mapping[Path, Collection[str]], home: Path) -> Path:
    """The directory that containerd reads for a registry: the one that exists, in its order of looking."""
    registry = parse_registry(registry)
    host, colon, port = registry.rpartition(":")
    without_colon = f"{host}_{port}_" if colon else registry
    for root in roots[: roots.index(home) + 1]:
        for name in (without_colon, registry):
            if name in names[root]:
                return root / name
    return home / registry


def _files(directories: Iterable[Path]) -> dict[Path, Path]:
    """The real hosts.toml of every directory, each once; symbolic links are followed and stay.

    A link to nothing is not followed: what should lie there is not ours to say.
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
