"""`skvaller load`, `images`, `save`, `remove` and `token`: images in the cluster without a registry."""

from __future__ import annotations

import json
import os
import sys
from contextlib import contextmanager, redirect_stdout
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from mirror.commands import Commands, complain
from mirror.commands.secret_option import add_secret_option
from mirror.commands.tables import duration_text, printable, size_text, table_lines
from mirror.local_api.client import AgentError, add_agent_option, ask_agent
from mirror.oci import DOCKER_HUB, Digest, InvalidReferenceError, Repository, Tag, parse_image_name
from mirror.settings.installed import secret_file

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from mirror.push.archives import Image
    from mirror.push.catalog import Name
    from mirror.push.client import RegistryClient

TOKEN_VARIABLE: Final = "SKVALLER_PUSH_TOKEN"  # noqa: S105 (its name)
_SECRET_HELP: Final = f"from which the push token is derived [default: ${TOKEN_VARIABLE}, or else the agent's secret]"


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the commands."""

    def declare(
        name: str, run: Callable[[argparse.Namespace], int], summary: str, more: str
    ) -> argparse.ArgumentParser:
        parser = commands.add_parser(name, help=summary, description=f"{summary[0].upper()}{summary[1:]}. {more}")
        parser.set_defaults(run=partial(_run, run))
        return parser

    load = declare(
        "load",
        _load,
        "put the images of an archive into the cluster, without a registry",
        "Only layers that the cluster lacks are sent. app:dev becomes skvaller.internal/app:dev. Prints the name and "
        "digest of each image. The agents need push = true.",
    )
    load.add_argument(
        "archive",
        nargs="?",
        default="-",
        metavar="ARCHIVE",
        help="the output of `docker save`, an OCI archive or an OCI layout directory; may be compressed with gzip or "
        "zstd [default: standard input]",
    )
    load.add_argument("--name", metavar="IMAGE", help="use this name for the archive's only image")
    load.add_argument("--prefetch", action="store_true", help="have all nodes pull and unpack the images, and wait")
    images = declare("images", _images, "list the pushed images", "Shows digest, size, copies, age and expiry.")
    images.add_argument("--json", action="store_true", help="print JSON, which also names the holders")
    save = declare(
        "save", _save, "write pushed images to an archive", "`docker load`, `podman load` and `skvaller load` read it."
    )
    save.add_argument("--output", "-o", type=Path, metavar="FILE", help="the archive [default: standard output]")
    remove = declare(
        "remove",
        _remove,
        "remove pushed images from the cluster",
        "A name with a digest removes all tags of that image in its repository. Running containers are not affected.",
    )
    for parser in (save, remove):
        parser.add_argument("images", nargs="+", metavar="IMAGE", help="such as skvaller.internal/app:dev, or app:dev")
    token = declare(
        "token",
        _print_token,
        "print the password for `docker login`",
        "It allows pushing and removing images. It does not make its holder a member of the cluster.",
    )
    for parser in (load, remove, token):
        add_secret_option(parser, _SECRET_HELP)
    for parser in (load, images, save, remove):
        add_agent_option(parser)


def _run(run: Callable[[argparse.Namespace], int], options: argparse.Namespace) -> int:
    from gossip import ConfigError
    from mirror.push.archives import ArchiveError
    from mirror.push.client import RegistryError

    try:
        return run(options)
    except (AgentError, ArchiveError, ConfigError, InvalidReferenceError, RegistryError) as error:
        complain(printable(str(error)))
        return 1


def _load(options: argparse.Namespace) -> int:
    from mirror.push.archives import read_archive

    if options.archive == "-" and sys.stdin.isatty():
        complain("name an archive, or pipe one in: docker save app:dev | skvaller load (with `kubectl exec`, no -t)")
        return 2
    registries, client = _view(options)["registries"], _client(options)
    loaded = []
    with read_archive(sys.stdin.buffer if options.archive == "-" else Path(options.archive)) as images:
        for image, names in zip(images, _names_of(images, options.name, registries), strict=True):
            for name in names:
                _push(client, name, image, partial(_view, options))
                loaded.append(str(name))
    if not options.prefetch:
        return 0
    from mirror.commands import prefetch
    from mirror.commands.parser import Parser

    parser: argparse.ArgumentParser = Parser()
    prefetch.add(parser.add_subparsers())
    secret = ["--secret-file", str(options.secret_file)] if options.secret_file else []
    chosen = parser.parse_args(["prefetch", "--wait", "--agent", options.agent, *secret, *loaded])
    with redirect_stdout(sys.stderr):
        return int(chosen.run(chosen))


def _names_of(images: Sequence[Image], chosen: str | None, registries: Sequence[str]) -> list[list[Name]]:
    """The names that each image gets."""
    if chosen is not None:
        if len(images) > 1:
            raise AgentError(f"--name is for one image, but the archive has {len(images)}")
        return [[cluster_name(chosen, registries)]]
    named = [[name for name in image.names if "/" in name or ":" in name] for image in images]  # others are bare tags
    if not all(named):
        raise AgentError("an image in the archive has no name; give it one with --name app:dev, or save it by its name")
    names = [list(dict.fromkeys(cluster_name(name, registries) for name in each)) for each in named]
    every = [name for each in names for name in each]
    if twice := next((name for name in every if every.count(name) > 1), None):
        raise AgentError(f"two images in the archive would both be {twice}; load them one by one with --name")
    return names


def cluster_name(text: str, registries: Sequence[str]) -> Name:
    """An image's name in the cluster. It keeps its registry if that takes pushes, and otherwise gets the first one."""
    from mirror.push.catalog import Name

    repository, reference = parse_image_name(text)
    if not any(repository.registry == each or fnmatchcase(repository.registry, each) for each in registries):
        path = repository.name.removeprefix("library/") if repository.registry == DOCKER_HUB else repository.name
        first, _, rest = path.partition("/")  # as in localhost:29990/skvaller.internal/app
        repository = Repository(first, rest) if rest and first in registries else Repository(registries[0], path)
    return Name(repository, reference)


def _push(client: RegistryClient, name: Name, image: Image, view: Callable[[], Any]) -> None:
    if isinstance(name.reference, Digest) and name.reference != image.root:
        raise AgentError(f"the archive has {image.root}, not {name}; give it a tag with --name")
    missing = client.missing(name.repository, image.blobs.values())
    total = sum(blob.size for blob in missing)
    with _progress(str(name), total) as (sent, say):
        for blob in missing:
            client.push_blob(name.repository, blob, sent)
        say("waiting for a second copy")
        client.push_manifests(name, image)
    holders: list[str] = next((each["holders"] for each in view()["images"] if each["name"] == str(name)), [])
    remarks = [f"sent {len(missing)} of {len(image.blobs)} blobs ({size_text(total)})", f"on {', '.join(holders)}"]
    if len(holders) == 1:
        remarks.append("no other node accepts pushes, so this is the only copy")
    if image.missing:
        platforms = ", ".join(dict.fromkeys(each or "unknown" for each in image.missing))
        remarks.append(f"the index has a new digest, without the platforms that the archive lacks: {platforms}")
    print(printable(f"{name}: {'; '.join(remarks)}"), file=sys.stderr)
    print(f"{name}@{image.root}" if isinstance(name.reference, Tag) else name, flush=True)


@contextmanager
def _progress(title: str, total: int) -> Iterator[tuple[Callable[[int], None], Callable[[str], None]]]:
    """A progress bar on a terminal. Yields functions that advance it and that change its text."""
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn

    console = Console(file=sys.stderr, highlight=False)
    if total and not console.is_terminal:
        print(f"{title}: sending {size_text(total)}", file=sys.stderr)
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), DownloadColumn())
    with Progress(*columns, console=console, disable=not console.is_terminal, transient=True) as progress:
        task = progress.add_task(title, total=total)
        yield partial(progress.advance, task), lambda text: progress.update(task, description=f"{title}: {text}")


def _images(options: argparse.Namespace) -> int:
    view = _view(options)
    print(json.dumps(view, indent=2) if options.json else "\n".join(image_lines(view)))
    return 0


def image_lines(view: Mapping[str, Any]) -> Iterator[str]:
    """The table of pushed images, and why copies are missing."""
    if not view["images"]:
        yield "no pushed images; add one with `docker save app:dev | skvaller load`"
        return
    rows = [
        [
            printable(each["name"]),
            each["digest"][:19],
            size_text(each["size"]),
            f"{len(each['holders'])} of {each['copies_wanted']}",
            duration_text(max(0, view["now"] - each["pushed_at"])),
            f"in {duration_text(each['expires_at'] - view['now'])}" if each["expires_at"] else "never",
        ]
        for each in view["images"]
    ]
    yield from table_lines(("NAME", "DIGEST", "SIZE ", "COPIES", "AGE", "EXPIRES"), rows)
    for each in view["images"]:
        if len(each["holders"]) < each["copies_wanted"]:
            for node, reason in list(each["declined"].items())[:3]:
                yield printable(f"{node} cannot take a copy of {each['name']}: {reason}")
    yield f"This node uses {size_text(view['bytes'])} of {size_text(view['bytes_max'])} for pushed images."


def _save(options: argparse.Namespace) -> int:
    from mirror.push.archives import ArchiveWriter
    from mirror.push.client import RegistryClient

    if options.output is None and sys.stdout.isatty():
        complain("an archive is not for a terminal; redirect it, or use --output (with `kubectl exec`, no -t)")
        return 2
    registries = _view(options)["registries"]
    names = [cluster_name(each, registries) for each in options.images]
    with _output(options.output) as output:
        archive = ArchiveWriter(output)
        for name in names:
            RegistryClient(options.agent).save(name, archive)
        archive.finish()
    return 0


@contextmanager
def _output(path: Path | None) -> Iterator[IO[bytes]]:
    """Standard output, or a file that is replaced only by a complete archive."""
    if path is None:
        yield sys.stdout.buffer
    elif path.exists() and not path.is_file():  # a device or a pipe
        with path.open("wb") as file:
            yield file
    else:
        unfinished = path.with_name(f"{path.name}.{os.getpid()}.part")
        try:
            with unfinished.open("wb") as file:
                yield file
            unfinished.replace(path)
        finally:
            unfinished.unlink(missing_ok=True)


def _remove(options: argparse.Namespace) -> int:
    registries, client = _view(options)["registries"], _client(options)
    for name in [cluster_name(each, registries) for each in options.images]:
        client.remove(name)
        print(f"removed {name}")
    return 0


def _print_token(options: argparse.Namespace) -> int:
    print(_token(options))
    return 0


def _view(options: argparse.Namespace) -> Any:
    view = ask_agent(options.agent, "pushed")
    if not view["registries"]:
        raise AgentError("this agent does not accept pushes; set push = true (in the chart: push.enabled)")
    return view


def _client(options: argparse.Namespace) -> RegistryClient:
    from mirror.push.client import RegistryClient

    client = RegistryClient(options.agent, _token(options))
    client.check_token()
    return client


def _token(options: argparse.Namespace) -> str:
    from gossip import ClusterSecret
    from mirror.push.token import PushTokens

    if options.secret_file is None and (token := os.environ.get(TOKEN_VARIABLE, "").strip("\ufeff \t\r\n")):
        if not (token.isascii() and token.isprintable()):
            raise AgentError(f"{TOKEN_VARIABLE} is not a push token; `skvaller token` prints one")
        return token
    file = options.secret_file or secret_file()
    if file is None:
        raise AgentError(f"this needs the cluster secret (--secret-file) or the push token ({TOKEN_VARIABLE})")
    return PushTokens(ClusterSecret.from_file(file)).current
