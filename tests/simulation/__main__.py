"""Runs random scenarios: `python -m tests.simulation --seeds 1000`, or one with `--first 42 --seeds 1`.

A failing scenario is shrunk by removing steps, and is printed with the command that repeats it. The last line counts
the failures. Without `--seeds` the arguments go to pytest, so that `tox -e simulation` accepts both forms.
"""

import argparse
import multiprocessing
import random
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tests.simulation.play import Failure

PROGRESS_S: Final = 20.0


def main(arguments: Sequence[str]) -> int:
    """Return the exit status, which is 1 if a scenario failed."""
    if not any(argument.startswith("--seeds") for argument in arguments):
        return pytest.main(list(arguments))
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, required=True, metavar="N", help="how many scenarios to play")
    parser.add_argument("--first", type=_seed, default=0, metavar="SEED", help="the first seed, or random (default: 0)")
    parser.add_argument("--processes", type=int, default=1, metavar="N", help="how many to play at the same time")
    options = parser.parse_args(arguments)
    # Imported only now, because pytest must be the first to import its plugins' modules.
    from tests.simulation.play import play  # noqa: PLC0415
    from tests.simulation.released import unpack  # noqa: PLC0415

    seeds = range(options.first, options.first + options.seeds)
    with tempfile.TemporaryDirectory() as directory:
        unpack(Path(directory))
        one = partial(play, released=Path(directory))
        if options.processes == 1:
            return _report(map(one, seeds), options.seeds)
        with multiprocessing.Pool(options.processes) as pool:
            return _report(pool.imap_unordered(one, seeds, chunksize=8), options.seeds)


def _seed(text: str) -> int:
    return random.randrange(2**32) if text == "random" else int(text)


def _report(results: Iterable[Failure | None], total: int) -> int:
    began_at = told_at = time.monotonic()
    failures = 0
    for number, failure in enumerate(results, 1):
        if failure is not None:
            failures += 1
            print(failure, flush=True)
        if time.monotonic() - told_at > PROGRESS_S:
            told_at = time.monotonic()
            print(f"{number} of {total} scenarios, {failures} broke a law", flush=True)
    took_s = time.monotonic() - began_at
    print(f"{total} scenarios in {took_s:.0f} s, {failures} broke a law")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
