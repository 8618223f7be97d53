"""`skvaller save`: write pushed images to an archive."""

import os
import stat
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from mirror.admin.api.client import AgentError, add_agent_option
from mirror.commands import Commands, complain
from mirror.commands.push_agent import IMAGE_HELP, declare, listed_name, platforms_text, pushed_view
from mirror.commands.remove import select_names
from mirror.commands.tables import printable
from mirror.core.paths import exists, is_file

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Mapping

    from mirror.push.catalog import Name

LINKS_MAX: Final = 40
"""The maximum length of a chain of symbolic links, as in Linux."""


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    save = declare(
        commands,
        "save",
        _save,
        "write pushed images to an archive",
        "It includes signatures and other referrers. `docker load`, `podman load` and `skvaller load` read it.",
    )
    save.add_argument("--output", "-o", type=Path, metavar="FILE", help="the archive [default: standard output]")
    save.add_argument(
        "images", nargs="+", metavar="IMAGE", help=f"{IMAGE_HELP}, or a pattern; '*' saves all pushed images"
    )
    add_agent_option(save)


def _save(options: argparse.Namespace) -> int:
    from mirror.push.archives import ArchiveWriter
    from mirror.push.client import RegistryClient
    from mirror.push.saving import save_image, subject_of, without_attached

    if options.output is None and sys.stdout.isatty():
        complain("cannot write an archive to a terminal; redirect it, or use --output (with `kubectl exec`, no -t)")
        return 2
    view = pushed_view(options)
    client = RegistryClient(options.agent)
    names = dict.fromkeys(name for each in options.images for name in _select(each, view))
    referrers = [each for each in view["images"] if subject_of(each)]
    with _output(options.output) as output:
        archive = ArchiveWriter(output)
        for name in without_attached(names, referrers, archive):
            if missing := platforms_text(save_image(client, name, archive, referrers)):
                print(printable(f"{name}: saved without {missing}, which no node has"), file=sys.stderr)
        archive.finish()
    return 0


def _select(text: str, view: Mapping[str, Any]) -> list[Name]:
    """Return the names that one argument selects. A pattern covers all registries, so that a backup misses nothing."""
    if not {"*", "?"} & set(text):
        return [listed_name(text, view)]
    registries = {each["name"].partition("/")[0] for each in view["images"]}
    names = select_names(view, [text, *(f"{registry}/{text}" for registry in registries)], [], None)
    if not names:
        raise AgentError(f"no pushed image matches {text}; see `skvaller images`")
    if lost := {each["name"] for each in view["images"] if each.get("lost")}.intersection(map(str, names)):
        raise AgentError(f"nothing was saved, because no running node has {min(lost)}; load it again or remove it")
    return names


@contextmanager
def _output(path: Path | None) -> Iterator[IO[bytes]]:
    """Open the destination of the archive, which is standard output if `path` is None.

    A device, a pipe or an open descriptor such as /dev/stdout is written directly. Any other file is replaced only when
    the archive is complete.
    """
    if path is None:
        yield sys.stdout.buffer
    elif exists(path) and (not is_file(path) or _is_descriptor(path)):
        with path.open("wb") as file:
            yield file
    else:
        with _replacing(_links(path)[-1]) as file:
            yield file


def _is_descriptor(path: Path) -> bool:
    """Whether the path refers to an open file descriptor, as /dev/stdout does.

    Such a file must be written in place. The process that holds the descriptor would not see a replacement.
    """
    return any(each.parent.resolve() == Path("/dev/fd").resolve() for each in _links(path))


def _links(path: Path) -> list[Path]:
    """Return `path`, followed by each target in its chain of symbolic links.

    Links in the directory part are not resolved. For example, /proc/PID/root leads into another container, but reads as
    "/", so the resolved path would name a file of this process instead.
    """
    paths = [path]
    while paths[-1].is_symlink() and len(paths) <= LINKS_MAX:
        paths.append(paths[-1].parent / paths[-1].readlink())
    return paths


@contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield a new file that replaces `path` if the block succeeds. It keeps the old owner and mode if possible."""
    old = path.stat() if os.path.lexists(path) else None
    unfinished = path.with_name(f"{path.name}.{os.urandom(4).hex()}.part")
    descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if old else 0o666)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if old:
                with suppress(OSError):  # if the owner cannot be set, the file keeps the private mode 0600
                    os.fchown(descriptor, old.st_uid, old.st_gid)
                    os.fchmod(descriptor, stat.S_IMODE(old.st_mode))
            yield file
            file.flush()
            os.fsync(descriptor)
        unfinished.replace(path)
    finally:
        unfinished.unlink(missing_ok=True)
