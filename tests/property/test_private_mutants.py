"""Does the test of private images miss a protection that is gone? Each one is taken out, one at a time.

Every mutant is a copy of the packages with one edit, against which `tests.property.test_private` has to fail.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.property.test_mutants import NO_SHRINKING, ROOT

TIMEOUT_S = 120


class Mutant(NamedTuple):
    """What is no longer protected, and the edit."""

    fault: str
    file: str
    before: str
    after: str


pytestmark = pytest.mark.release

MUTANTS = (
    Mutant(
        "what others protect is not kept to",
        "mirror/pull/policy.py",
        'object.__setattr__(self, "protection", self.own | self.others)',
        'object.__setattr__(self, "protection", self.own)',
    ),
    Mutant(
        "members do not tell what they protect",
        "mirror/p2p/cluster/protection_exchange.py",
        "                    self._node.add(key)",
        "                    pass",
    ),
    Mutant(
        "a rule does not cover other ports",
        "mirror/p2p/cluster/protection.py",
        "    host, _ = _split(registry)\n",
        "    host = registry\n",
    ),
    Mutant(
        "who asks need not keep to the rule",
        "mirror/pull/admission.py",
        "if policy.is_protected(registry) and not Protection.parse(request.protection).covers(registry):",
        "if False:",
    ),
    Mutant(
        "who gives does not look at the rules of who asks",
        "mirror/pull/provenance.py",
        "return own | Protection.parse(request.protection) if request.protection else own",
        "return own",
    ),
    Mutant(
        "members that do not look at whose an object is are asked all the same",
        "mirror/p2p/peers/source.py",
        "if not (holder.protects or all(protection.covers(each.registry) for each in repositories)):",
        "if False:",
    ),
    Mutant(
        "the registry is not asked whom it lets in",
        "mirror/pull/authorization.py",
        "        if not self._policy().is_protected(repository.registry):\n            return",
        "        if True:\n            return",
    ),
    Mutant(
        "whom the registry lets in opens it for all",
        "mirror/pull/authorization.py",
        "        if authorization is None:\n            return _ANONYMOUS",
        "        if True:\n            return _ANONYMOUS",
    ),
    Mutant(
        "whose an object is does not matter",
        "mirror/pull/provenance.py",
        "        if not self._allows(protection, repository, origins):",
        "        if False:",
    ),
    Mutant(
        "containerd's notes are taken for proof",
        "mirror/pull/provenance.py",
        "return known > protected and (self._store.keeps or not protected)",
        "return known > protected",
    ),
)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.fault)
def test_a_protection_that_is_gone_is_missed(mutant: Mutant, tmp_path: Path) -> None:
    for package in ("gossip", "mirror"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    (tmp_path / "no_shrinking.py").write_text(NO_SHRINKING)
    source = (tmp_path / mutant.file).read_text()
    assert source.count(mutant.before) == 1, "the edit does not fit"
    (tmp_path / mutant.file).write_text(source.replace(mutant.before, mutant.after))
    command = [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:cacheprovider", "-p", "no_shrinking"]
    command += ["-c", os.devnull, "--rootdir", str(tmp_path), "--import-mode=importlib", "-o", "asyncio_mode=auto"]
    command += [str(ROOT / "tests/property/test_private.py")]
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=TIMEOUT_S, check=False)
    assert run.returncode == 1, run.stdout.decode()[-2000:]
