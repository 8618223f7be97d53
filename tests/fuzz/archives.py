"""Fuzzes the archive reader of `skvaller load` with atheris (libFuzzer).

    python -m tests.fuzz.archives [libFuzzer options]

Without options it runs for a minute. An input is either a raw archive or the seed for a damaged one. The property is in
`tests.fuzz.archive_law`. A failure prints the path of its input. Pass that path as the only option to repeat it.
"""

import random
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any, Final

# atheris is installed where the fuzzer runs, but not where types are checked.
atheris: Any = import_module("atheris")

with atheris.instrument_imports(include=["mirror.push", "tarfile"]):
    from tests.fuzz.archive_law import changed_archive, check

DEFAULT_OPTIONS: Final = ("-max_total_time=60", "-timeout=20", "-rss_limit_mb=512", "-max_len=32768", "-verbosity=0")
SEED_BYTES_MAX: Final = 64


def fuzz(data: bytes) -> None:
    """Check one input."""
    archive = changed_archive(random.Random(data)) if len(data) <= SEED_BYTES_MAX else data
    check(archive, piped=len(data) % 2 == 0)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as seeds:
        for number in range(40):
            (Path(seeds) / f"seed-{number}").write_bytes(bytes(number))
            (Path(seeds) / f"archive-{number}").write_bytes(changed_archive(random.Random(number)))
        options = sys.argv[1:] or [*DEFAULT_OPTIONS, f"-artifact_prefix={tempfile.gettempdir()}/", seeds]
        atheris.Setup([sys.argv[0], *options], fuzz)
        atheris.Fuzz()
