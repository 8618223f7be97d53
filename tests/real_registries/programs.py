"""Finds the registries' programs. Run it as a module to check and build them before the tests.

Distribution and zot are built once from the Go module proxy. Harbor is not built here, and must be provided.
"""

import os
import sys
from pathlib import Path
from typing import Final

from tests.lab.cache import BUILD_TIMEOUT_S, FetchError, cached, place, run

HARBOR_VERSION: Final = "2.15.2"
DISTRIBUTION: Final = "github.com/distribution/distribution/v3"
DISTRIBUTION_VERSION, OLD_DISTRIBUTION_VERSION = "v3.2.0", "v3.0.0"
ZOT, ZOT_VERSION, ZOT_TOOLCHAIN = "zotregistry.dev/zot/v2", "v2.1.23", "go1.27.3"

UNOPTIMIZED: Final = "-gcflags=all=-N -l"
"""It shortens the builds, and the tests do not need fast servers."""

ZOT_MAIN: Final = f"""\
package main

import (
	"os"

	"{ZOT}/pkg/cli/server"
)

func main() {{
	if server.NewServerRootCmd().Execute() != nil {{
		os.Exit(1)
	}}
}}
"""


def harbor() -> Path:
    """Return the directory that has `harbor-core` and `migrations`. Raises `FetchError`."""
    directory = Path(os.environ.get("HARBOR") or place("harbor")).absolute()
    if not ((directory / "harbor-core").is_file() and (directory / "migrations").is_dir()):
        raise FetchError(
            f"Harbor is missing in {directory}, and these tests do not build it. Set HARBOR to a directory with the "
            f"program `harbor-core` of Harbor {HARBOR_VERSION}, and with its PostgreSQL migrations in `migrations`."
        )
    return directory


def postgres() -> Path:
    """Return the directory of PostgreSQL's programs, which Debian keeps off PATH. Raises `FetchError`."""
    if not (found := sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))):
        raise FetchError("PostgreSQL is missing: apt-get install postgresql")
    return found[-1].parent


def distribution(version: str = DISTRIBUTION_VERSION) -> Path:
    """Return the path of Distribution's program, and build it if it is not cached. Raises `FetchError`."""

    def build(work: Path) -> Path:
        return _build(work, f"{DISTRIBUTION}@{version}", f"{DISTRIBUTION}/cmd/registry")

    return cached(f"distribution-{version}", build) / "registry"


def old_distribution() -> Path:
    """Like `distribution`, for an earlier version that fails in other ways."""
    return distribution(OLD_DISTRIBUTION_VERSION)


def zot() -> Path:
    """Return the path of zot with its extension `sync`, and build it if it is not cached. Raises `FetchError`."""

    def build(work: Path) -> Path:
        (work / "main.go").write_text(ZOT_MAIN)
        return _build(work, f"{ZOT}@{ZOT_VERSION}", "-tags=sync", ".", GOTOOLCHAIN=ZOT_TOOLCHAIN)

    return cached(f"zot-{ZOT_VERSION}", build) / "zot"


def _build(work: Path, module: str, *arguments: str, **variables: str) -> Path:
    options = {"directory": work, "environment": {"CGO_ENABLED": "0", **variables}, "timeout_s": BUILD_TIMEOUT_S}
    run("go", "mod", "init", "zot", **options)  # a main package in `work` gives its program this name
    run("go", "mod", "edit", f"-require={module}", **options)
    run("nice", "-n", "15", "go", "build", "-mod=mod", UNOPTIMIZED, "-o", f"{work}/bin/", *arguments, **options)
    return work / "bin"


if __name__ == "__main__":
    try:
        for find in (harbor, postgres, distribution, old_distribution, zot):
            sys.stdout.write(f"{find()}\n")
    except FetchError as error:
        sys.exit(str(error))
