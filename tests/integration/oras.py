"""The oras client, from PATH or fetched once."""

from functools import cache
from pathlib import Path

from tests.lab.cache import cached, conda_install, go_install, installed

ORAS_VERSION = "1.3.6"


@cache
def programs() -> Path:
    """Return the directory of oras. If it is not on PATH, fetch or build it once."""

    def get(work: Path) -> Path:
        return conda_install(work, f"oras={ORAS_VERSION}") or go_install(
            work / "bin", f"oras.land/oras/cmd/oras@v{ORAS_VERSION}"
        )

    return installed("oras") or cached(f"oras-{ORAS_VERSION}", get)
