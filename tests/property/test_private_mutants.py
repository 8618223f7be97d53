"""Mutation tests: removing any one protection of private images must make `tests.property.test_private` fail.

Each mutant is a copy of the packages with one edit. `tests.mutants` makes the changes that only drop an operand or
remove a `raise`.
"""

from typing import TYPE_CHECKING, NamedTuple

import pytest

from tests.support.mutation import ROOT, TIMEOUT_S, copy_code, edit, edited, run_tests

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.timeout(TIMEOUT_S)

LAW = "tests/property/test_private.py"


class Mutant(NamedTuple):
    """The protection that is removed, and the edit that removes it."""

    fault: str
    file: str
    before: str
    after: str


CHECK = "mirror/pull/access/check.py"
ADMISSIONS = "mirror/pull/access/admissions.py"
ANSWERS = "mirror/pull/access/answers.py"
MUTANTS = (
    Mutant(
        "the registry is not asked",
        CHECK,
        "client.shown is Shown.AGENT or self.open.everywhere.is_unchecked(repository):\n            return Admitted",
        "True:\n            return Admitted",
    ),
    Mutant(
        "one admitted client opens the repository for all",
        ADMISSIONS,
        "return (repository, client.hashes[0]) in admitted",
        "return any(each == repository for each, _ in admitted)",
    ),
    Mutant(
        "an outage admits every password",
        ADMISSIONS,
        "return client.shown is Shown.PASSWORD and self._is_known(repository, client) is True",
        "return client.shown is Shown.PASSWORD",
    ),
    Mutant("a refusal leaves the grant", ANSWERS, "self._grants.refuse(repository, client.hashes)", "pass"),
    Mutant(
        "an accepted password gets no grant",
        ANSWERS,
        "self._grants.allow(request.repository, client.hashes, client.since)",
        "pass",
    ),
    Mutant(
        "a stored object is served under any name",
        "mirror/pull/access/provenance.py",
        "repository in origins or any(",
        "True or any(",
    ),
)


def test_every_edit_fits_the_code() -> None:
    for mutant in MUTANTS:
        compile(edited(ROOT / mutant.file, mutant.before, mutant.after), mutant.fault, "exec")


@pytest.mark.release
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.fault)
def test_removing_a_protection_fails_the_private_image_test(mutant: Mutant, tmp_path: Path) -> None:
    copy_code(tmp_path)
    edit(tmp_path / mutant.file, mutant.before, mutant.after)
    run = run_tests(tmp_path, LAW)
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout


@pytest.mark.release
def test_the_original_passes_the_private_image_test(tmp_path: Path) -> None:
    """The control, which shows that the edits cause the failures."""
    copy_code(tmp_path)
    for mutant in MUTANTS:
        edit(tmp_path / mutant.file, mutant.before, mutant.before)
    run = run_tests(tmp_path, LAW)
    assert run.returncode == pytest.ExitCode.OK, run.stdout
