"""No single failed system call fails a pull, produces a wrong byte, or leaks a resource."""

import os
import subprocess
import sys
from typing import TYPE_CHECKING, NamedTuple

import pytest

from tests.support.mutation import ROOT, copy_code, edit, edited

if TYPE_CHECKING:
    from pathlib import Path

SEED = os.environ.get("FAULTS_SEED", "1")
SUITE_TIMEOUT_S = 900


def run_suite(*options: str, root: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run `python -m tests.faults` on the code in `root`."""
    command = [sys.executable, "-m", "tests.faults", *options]
    environment = {**os.environ, "PYTHONPATH": str(root)}
    return subprocess.run(
        command, cwd=root, env=environment, capture_output=True, text=True, timeout=SUITE_TIMEOUT_S, check=False
    )


@pytest.mark.timeout(SUITE_TIMEOUT_S)
def test_pull_survives_any_single_fault_at_every_call_site_without_leaks() -> None:
    suite = run_suite("--seed", SEED)
    print(suite.stdout)
    assert suite.returncode == 0, f"python -m tests.faults --seed {SEED}\n{suite.stdout}{suite.stderr}"


@pytest.mark.timeout(SUITE_TIMEOUT_S)
@pytest.mark.parametrize(
    ("way", "site"), [("fetched early", ""), ("slowly", "socket_to_file"), ("several connections", "http_client")]
)
def test_pull_survives_faults_in_ways_that_the_seed_may_skip(way: str, site: str) -> None:
    suite = run_suite("--seed", SEED, "--way", way, "--site", site)
    assert suite.returncode == 0, suite.stdout + suite.stderr


class Mutant(NamedTuple):
    """A bug made by one edit to one file, and the way of pulling and call site at which the suite must detect it."""

    fault: str
    file: str
    before: str
    after: str
    way: str
    site: str = "no site"
    relays: bool = True
    """If false, direct relaying is turned off, so that all bytes go through a file."""


MUTANTS = (
    Mutant(
        "the bytes of a range are passed on in the wrong order",
        "upstream/ranges.py",
        "self.chunks.append(chunk)",
        "self.chunks.append(chunk[::-1])",
        "over several connections",
    ),
    Mutant(
        "bytes are appended",
        "core/content/socket_to_file.py",
        "os.pwrite(file, rest, position)",
        "os.write(file, rest)",
        "from the registry into the spool, 84",
    ),
    Mutant(
        "spliced bytes are not put at their offset",
        "core/content/socket_to_file.py",
        "os.splice(read_end, file, held, offset_dst=position)",
        "os.splice(read_end, file, held, offset_dst=0)",
        "from a peer with a layout, 84",
        relays=False,
    ),
    Mutant(
        "a short write is taken for a whole one",
        "core/content/socket_to_file.py",
        "rest, position = (rest[size:], position + size)",
        "rest = rest[:0]",
        "from the registry into the spool, 30",  # a streamed blob's reader may notice the short file, and resume
        "pwrite",
    ),
    Mutant(
        "a file stays open when it cannot be looked at",
        "stores/blob_files.py",
        "        os.close(descriptor)\n        raise",
        "        raise",
        "from the own containerd, 20",
        "fstat",
    ),
)
NO_RELAYING = {
    "p2p/transfers/single_flight.py": "not content.only_reader",
    "pull/sources.py": "self._herd.has_few_holders(request)",
}
"""By file, a condition that turns direct relaying off when it is replaced with True."""


def test_every_edit_fits_the_code() -> None:
    edits = [(mutant.file, mutant.before, mutant.after) for mutant in MUTANTS]
    for file, before, after in [*edits, *((*each, "True") for each in NO_RELAYING.items())]:
        compile(edited(ROOT / "mirror" / file, before, after), file, "exec")


@pytest.mark.timeout(SUITE_TIMEOUT_S)
@pytest.mark.release
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.fault)
def test_suite_detects_an_injected_bug(mutant: Mutant, tmp_path: Path) -> None:
    copy_code(tmp_path)
    edit(tmp_path / "mirror" / mutant.file, mutant.before, mutant.after)
    if not mutant.relays:
        for file, condition in NO_RELAYING.items():
            edit(tmp_path / "mirror" / file, condition, "True")
    suite = run_suite("--way", mutant.way, "--site", mutant.site, root=tmp_path)
    assert suite.returncode == 1, suite.stdout + suite.stderr
    assert f"{mutant.way}" in suite.stdout, suite.stdout + suite.stderr
