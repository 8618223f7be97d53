"""Fetches containerd versions without installing them, and chooses the one that the lab runs.

    python -m tests.lab.fetch_containerd [bookworm] [trixie] [forky] [newest]

`bookworm`, `trixie` and `forky` are unpacked from the packages of those Debian releases. `newest` is built from the Go
module proxy, which takes minutes. The results stay in the user's cache directory, so a second call does nothing. Delete
one there to update it. The names refer to the origin, because the versions behind them change over time.

The choice is the first containerd on PATH, because containerd finds its shim there, and child processes inherit it.
"""

import argparse
import os
import platform
import sys
from pathlib import Path
from typing import Final

from tests.lab.cache import FetchError, cached, go_install, installed, place, run

SUITES: Final = ("bookworm", "trixie", "forky")
"""Debian releases whose containerd runs with the C library of the first of them."""
DEFAULT: Final = "forky"
TRANSFER_SERVICE_SINCE: Final = (2, 1)
"""From this version on, a kubelet's pulls go through the transfer service, as they do in current clusters."""
NEWEST: Final = "newest"
NAMES: Final = (*SUITES, NEWEST)

PROGRAMS: Final = ("containerd", "ctr", "containerd-shim-runc-v2")
MODULE: Final = "github.com/containerd/containerd/v2"
KEYRING: Final = Path("/usr/share/keyrings/debian-archive-keyring.gpg")

_accepted: set[Path] = set()
"""The directories that were passed to `use`, or whose version has been checked."""


def use(directory: Path) -> None:
    """Make the lab run the containerd in `directory`, whatever its version."""
    _accepted.add(directory)
    os.environ["PATH"] = f"{directory}{os.pathsep}{os.environ['PATH']}"


def choose() -> Path:
    """Return the directory of the containerd that the lab runs, which is then the first on PATH. Raises `FetchError`.

    The one on PATH stays if someone has chosen it, or if it is recent. Otherwise `DEFAULT` is fetched.
    """
    found = installed(*PROGRAMS)
    if found and (found in _accepted or _is_fetched(found) or _is_recent(found)):
        _accepted.add(found)
        return found
    use(default := fetch(DEFAULT))
    return default


def find(name_or_directory: str) -> Path:
    """Return the directory of a containerd's programs, given the name of a fetched version or a path.

    Raises `FetchError` if a program is missing.
    """
    fetched = name_or_directory in NAMES
    directory = (place(f"containerd/{name_or_directory}") if fetched else Path(name_or_directory)).resolve()
    missing = [program for program in PROGRAMS if not (directory / program).is_file()]
    if missing:
        advice = (
            f"run `python -m tests.lab.fetch_containerd {name_or_directory}`" if fetched else f"or name one of {NAMES}"
        )
        raise FetchError(f"{directory} lacks {', '.join(missing)}; {advice}")
    return directory


def fetch(name: str) -> Path:
    """Fetch a containerd unless it is cached, and return the directory of its programs. Raises `FetchError`."""
    assert name in NAMES
    cached(
        f"containerd/{name}", _build if name == NEWEST else lambda work: unpack(work, name, "containerd") / "usr/bin"
    )
    return find(name)


def version(directory: Path | None = None) -> str:
    """Return the version of the containerd in `directory` or of the lab's, such as `1.7.24`. Raises `FetchError`."""
    program = (directory or choose()) / "containerd"
    # "containerd <module> <version, maybe with a suffix of the packager> <revision>"
    number = run(program, "--version").split()[2].lstrip("v")
    return number.partition("~")[0].partition("+")[0]


def main() -> int:
    """Fetch the versions named on the command line, and return the exit code."""
    parser = argparse.ArgumentParser(
        description="Fetches containerd versions without installing them.",
        epilog="Debian's versions need apt-get and dpkg, and the newest needs Go. Cached versions are kept.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"which ones, of {', '.join(NAMES)}; default: all")
    names = parser.parse_args().names or NAMES
    if unknown := sorted({*names} - {*NAMES}):
        parser.error(f"{', '.join(unknown)}: there is only {', '.join(NAMES)}")
    for name in names:
        try:
            directory = fetch(name)
            sys.stdout.write(f"{name}: containerd {version(directory)} in {directory}\n")
        except FetchError as error:
            sys.stderr.write(f"{name}: {error}\n")
            return 1
    return 0


def unpack(work: Path, suite: str, *packages: str) -> Path:
    """Download packages of a Debian release and unpack them into one tree, without changing the host's apt lists."""
    sources = work / "debian.sources"
    sources.write_text(
        f"Types: deb\nURIs: {debian_archive()}\nSuites: {suite}\nComponents: main\nSigned-By: {KEYRING}\n"
    )
    (work / "lists").mkdir()
    options = [
        f"Dir::Etc::SourceList={sources}",
        "Dir::Etc::SourceParts=/dev/null",
        f"Dir::State::Lists={work}/lists",
        f"Dir::Cache::pkgcache={work}/packages.bin",
        f"Dir::Cache::srcpkgcache={work}/sources.bin",
        "Acquire::Languages=none",
        "APT::Sandbox::User=root",  # the unprivileged user may not write here
    ]
    apt = ("apt-get", "--quiet", *(f"--option={option}" for option in options))
    run(*apt, "update")
    run(*apt, "download", *packages, directory=work)
    for package in work.glob("*.deb"):
        run("dpkg", "--extract", package, work / "unpacked")
    return work / "unpacked"


def _is_fetched(directory: Path) -> bool:
    return directory.resolve().parent == place("containerd").resolve()


def _is_recent(directory: Path) -> bool:
    return tuple(map(int, version(directory).split(".")[:2])) >= TRANSFER_SERVICE_SINCE


def debian_archive() -> str:
    """Return the URL of the host's Debian archive, which has the other releases too."""
    release = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
    conditions = ("Created-By: Packages", "Component: main", f"Release: {release}")
    archives = run("apt-get", "indextargets", "--format", "$(REPO_URI)", *conditions).split()
    if not archives:
        raise FetchError(f"apt has no source for {release or 'this release'}, or this is no Debian")
    return archives[0]


def _build(work: Path) -> Path:
    """Build the newest release. Without cgo it lacks btrfs support, which the lab does not use."""
    return go_install(work / "bin", *(f"{MODULE}/cmd/{program}@latest" for program in PROGRAMS))


if __name__ == "__main__":
    sys.exit(main())
