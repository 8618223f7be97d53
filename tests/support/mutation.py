"""Makes mutants, which are copies of the code with one bug each, and runs tests against them."""

import ast
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 900
"""It only catches a hang: the tests take seconds on an idle machine."""
NO_SHRINKING = """
from hypothesis import Phase, settings
settings.register_profile("quick", phases=[Phase.generate], database=None, deadline=None)
settings.load_profile("quick")
"""
"""One failure is enough, and shrinking it would take long."""


def edited(file: Path, before: str, after: str) -> str:
    """Return a module's code with one edit.

    `before` must occur once in the code as `ast.unparse` prints it, without docstrings. So comments and line breaks do
    not matter, and strings have single quotes.
    """
    tree = ast.parse(file.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            node.value.value = ""
    code = ast.unparse(tree)
    assert code.count(before) == 1, f"the edit does not fit {file.name}: {before}"
    return code.replace(before, after)


def copy_code(directory: Path) -> None:
    """Copy the packages into a directory, and link the tests there."""
    for package in ("gossip", "mirror"):
        shutil.copytree(ROOT / package, directory / package)
    (directory / "tests").symlink_to(ROOT / "tests")


def edit(file: Path, before: str, after: str) -> None:
    """Make an edit in a copied module."""
    file.write_text(edited(file, before, after))


def run_tests(directory: Path, *files: str) -> subprocess.CompletedProcess[str]:
    """Run test files against the code in a directory, until the first failure."""
    (directory / "no_shrinking.py").write_text(NO_SHRINKING)
    command = [sys.executable, "-m", "pytest", "-x", "-q", "-p", "no:cacheprovider", "-p", "no_shrinking"]
    command += ["-c", os.devnull, "--rootdir", str(directory), "--import-mode=importlib", "-o", "asyncio_mode=auto"]
    return subprocess.run(
        [*command, *files],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(directory)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
