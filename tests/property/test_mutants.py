"""Mutation tests for the OR-set: each small bug must make a test fail.

A mutant is a copy of the module with one edit. `tests.unit.gossip.state.test_or_set` and `tests.property.test_or_set`
run against it in a separate process. An edit that no longer matches the source fails too, so a mutant cannot silently
become an exact copy. `tests.mutants` makes the changes that only drop an operand or negate a condition.
"""

from typing import TYPE_CHECKING, NamedTuple

import pytest

from tests.support.mutation import ROOT, TIMEOUT_S, copy_code, edit, edited, run_tests

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.timeout(TIMEOUT_S)

FILE = "gossip/state/or_set.py"
LAWS = ("tests/unit/gossip/state/test_or_set.py", "tests/property/test_or_set.py")


class Mutant(NamedTuple):
    """A description of the bug, and the edit that introduces it."""

    fault: str
    before: str
    after: str


MUTANTS = (
    Mutant(
        "removals are not applied",
        "cell.delete(cell.find(delta.removals))",
        "cell.delete(cell.find(()))",
    ),
    Mutant(
        "elements that were there already are added again",
        "fresh = adds[bisect_right(adds, cell.version, key=itemgetter(0)):]",
        "fresh = adds",
    ),
    Mutant(
        "a gap of one is not seen",
        "if delta.epoch != epoch or delta.after > version:",
        "if delta.epoch != epoch or delta.after > version + 1:",
    ),
    Mutant(
        "a removal is not numbered",
        "        cell.version += 1\n        self._own_bytes -= len(key)",
        "        self._own_bytes -= len(key)",
    ),
    Mutant(
        "what was born and died within an interval is not among its removals",
        "[dot for sequence, dot in self._log if dot and sequence > after]",
        "[dot for sequence, dot in self._log if 0 < dot <= after and sequence > after]",
    ),
    Mutant(
        "a snapshot is merged into what was there",
        "        cell = Cell(self.index, snapshot.epoch)\n",
        "        cell = Cell(self.index, snapshot.epoch)\n"
        "        for number, key in self.elements(snapshot.owner):\n"
        "            cell.extend((number,), (key,))\n",
    ),
    Mutant(
        "the live numbers kill nobody",
        "cell = cell.only(surviving)",
        "cell = cell.only(range(len(cell.sequences)))",
    ),
    Mutant(
        "what is held of an operation after the interval's start is taken for dead",
        "surviving += cell.find((sequence for sequence, _ in delta.adds))",
        "surviving += ()",
    ),
    Mutant(
        "a cell that was replaced is not emptied",
        "        if before is not cell:\n            self._retire(before)",
        "        del before",
    ),
    Mutant(
        "an older epoch replaces a newer one",
        "if (delta.epoch, delta.version) <= (epoch, version):",
        "if delta.epoch == epoch and delta.version <= version:",
    ),
)


@pytest.mark.slow
def test_every_edit_fits_the_code() -> None:
    for mutant in MUTANTS:
        compile(edited(ROOT / FILE, mutant.before, mutant.after), mutant.fault, "exec")


@pytest.mark.release
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.fault)
def test_every_mutant_breaks_a_law(mutant: Mutant, tmp_path: Path) -> None:
    copy_code(tmp_path)
    edit(tmp_path / FILE, mutant.before, mutant.after)
    run = run_tests(tmp_path, *LAWS)
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout


@pytest.mark.release
def test_the_original_breaks_no_law(tmp_path: Path) -> None:
    """The control, which shows that the edits cause the failures."""
    copy_code(tmp_path)
    edit(tmp_path / FILE, MUTANTS[0].before, MUTANTS[0].before)
    run = run_tests(tmp_path, *LAWS)
    assert run.returncode == pytest.ExitCode.OK, run.stdout
