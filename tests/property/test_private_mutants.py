"""Mutation tests: removing any one protection of private images must make `tests.property.test_private` fail.

Each mutant is a copy of the packages with one edit.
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
    """The protection that is removed, and the edit that removes it."""

    fault: str
    file: str
    before: str
    after: str


pytestmark = pytest.mark.release

MUTANTS = (
    Mutant(
        "the rules of other members are ignored",
        "mirror/pull/policy.py",
        'object.__setattr__(self, "protection", self.own | self.others)',
        'object.__setattr__(self, "protection", self.own)',
    ),
    Mutant(
        "members do not publish their rules",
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
        "a requesting peer need not enforce the rule",
        "mirror/pull/admission.py",
        "if policy.is_protected(registry) and not Protection.parse(request.protection).covers(registry):",
        "if False:",
    ),
    Mutant(
        "the uploader ignores the rules of the requesting peer",
        "mirror/pull/provenance.py",
        "return own | Protection.parse(request.protection) if request.protection else own",
        "return own",
    ),
    Mutant(
        "members that do not check origins are still used as sources",
        "mirror/p2p/peers/source.py",
        "if not (holder.protects or all(protection.covers(each.registry) for each in repositories)):",
        "if False:",
    ),
    Mutant(
        "the registry is not asked to authorize clients",
        "mirror/pull/authorization.py",
        "        if not self._policy().is_protected(repository.registry):\n            return",
        "        if True:\n            return",
    ),
    Mutant(
        "one authorized client opens the image for all",
        "mirror/pull/authorization.py",
        "        if authorization is None:\n            return _ANONYMOUS",
        "        if True:\n            return _ANONYMOUS",
    ),
    Mutant(
        "the origins of an object are ignored",
        "mirror/pull/provenance.py",
        "        if not self._allows(protection, repository, origins):",
        "        if False:",
    ),
    Mutant(
        "containerd's labels are trusted as proof of origin",
        "mirror/pull/provenance.py",
        "return known > protected and (self._store.keeps or not protected)",
        "return known > protected",
    ),
)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.fault)
def test_removing_a_protection_fails_the_private_image_test(mutant: Mutant, tmp_path: Path) -> None:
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
