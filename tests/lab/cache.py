"""Fetches or builds test tools once, and keeps them in the user's cache directory until someone deletes them."""

import fcntl
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

DOWNLOAD_TIMEOUT_S: Final = 300
BUILD_TIMEOUT_S: Final = 3600


class FetchError(Exception):
    """A download or build failed. The message says why. The cache is unchanged."""


def place(name: str) -> Path:
    """Return the cache directory for a name such as `containerd/trixie`. It may not exist yet."""
    home = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(home, "skvaller-tests", name)


def cached(name: str, make: Callable[[Path], Path]) -> Path:
    """Return the cache directory for `name`, and create it with `make` if it is missing.

    `make` gets an empty working directory and returns the path to keep, which is moved into the cache atomically.
    """
    target = place(name)
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        with target.with_name(f".{target.name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # test processes that start together would each build it
            if not target.exists():
                with tempfile.TemporaryDirectory(dir=target.parent, prefix=".") as work:
                    make(Path(work)).rename(target)
    return target


def go_install(programs: Path, *packages: str) -> Path:
    """Build Go programs (`<package>@<version>`) into `programs`, without cgo and at low priority. Return `programs`."""
    environment = {"GOBIN": str(programs), "CGO_ENABLED": "0"}
    run("nice", "-n", "15", "go", "install", *packages, timeout_s=BUILD_TIMEOUT_S, environment=environment)
    return programs


def go_build(work: Path, module: str, version: str, *commands: str) -> Path:
    """Build the programs `cmd/<command>` of a Go module, without cgo and at low priority. Return their directory.

    The module is required from an empty one. `go install` refuses a module with `replace` or `exclude` lines, and
    requests the list of all versions, which not every proxy serves.
    """
    programs = work / "bin"
    run("go", "mod", "init", "programs", directory=work)
    run("go", "mod", "edit", f"-require={module}@{version}", directory=work)
    build = ("go", "build", "-mod=mod", "-o", f"{programs}/", *(f"{module}/cmd/{each}" for each in commands))
    run("nice", "-n", "19", *build, directory=work, timeout_s=BUILD_TIMEOUT_S, environment={"CGO_ENABLED": "0"})
    return programs


def installed(*programs: str) -> Path | None:
    """Return the directory on PATH that has the first program, or None unless it has all the others too."""
    first = shutil.which(programs[0])
    directory = Path(first).parent if first else None
    return directory if directory and all((directory / program).is_file() for program in programs) else None


def conda_install(work: Path, *packages: str) -> Path | None:
    """Install conda-forge packages (`<package>=<version>`) with micromamba, which takes seconds.

    Return the directory of their programs, or None if micromamba or a package is missing.
    """
    try:
        run("micromamba", "create", "--yes", "--prefix", work / "conda", "--channel", "conda-forge", *packages)
    except FetchError:
        return None
    return work / "conda" / "bin"


def run(
    *command: str | Path,
    directory: Path | None = None,
    timeout_s: float = DOWNLOAD_TIMEOUT_S,
    environment: Mapping[str, str] | None = None,
) -> str:
    """Run a command and return its stdout. Raises `FetchError`."""
    arguments = [str(word) for word in command]
    try:
        completed = subprocess.run(
            arguments,
            cwd=directory,
            env={**os.environ, **(environment or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=True,
        )
    except FileNotFoundError as error:
        raise FetchError(f"{arguments[0]} is not installed") from error
    except subprocess.TimeoutExpired as error:
        raise FetchError(f"{' '.join(arguments)}: timed out after {timeout_s:g} s") from error
    except subprocess.CalledProcessError as error:
        raise FetchError(f"{' '.join(arguments)}: exit status {error.returncode}\n{error.stderr}") from error
    return completed.stdout
