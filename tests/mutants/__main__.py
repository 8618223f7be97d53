"""Breaks conditions and removes statements, one at a time, and fails if no test notices a change that is not listed.

Without arguments, it tries the functions that differ from the last release.
"""

import argparse
import math
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.mutants import GUARDED, ROOT
from tests.mutants.cache import Cache, file_of
from tests.mutants.changes import Importer, Module
from tests.mutants.isolation import enter_namespace
from tests.mutants.listing import complaints, read_listed
from tests.mutants.search import Search
from tests.mutants.suite import quick_files


def main():
    options = parse_arguments()
    enter_namespace()
    sys.stdout.reconfigure(line_buffering=True)
    cache = Cache(options.cache.absolute(), quick_files())
    os.chdir(ROOT)
    modules = [Module(path, (ROOT / path).read_text()) for path in GUARDED]
    Importer(modules).install()
    functions = {place: digest for module in modules for place, digest in module.functions.items()}
    possible = [change for module in modules for change in module.changes]
    if unknown := set(options.paths) - {*GUARDED, *functions}:
        sys.exit(f"These are not guarded files or their functions: {', '.join(sorted(unknown))}")
    if options.all:
        tried = possible
    elif options.paths:
        tried = [each for each in possible if each.path in options.paths or each.place in options.paths]
    else:
        released = released_functions()
        tried = [each for each in possible if released.get(each.place) != functions[each.place]]
    listed = [each for path in set(map(file_of, options.paths)) or GUARDED for each in read_listed(path)]

    noticed = Search(tried, functions, cache, options.jobs, options.patience).noticed() if tried else set()

    found = list(complaints(possible, tried, noticed, listed, options.all))
    print(*found, sep="\n")
    excused = set(tried).intersection(listed) - noticed
    print(
        f"{len(tried)} tried, {len(noticed)} noticed, {len(excused)} listed ({len(excused) / max(len(tried), 1):.1%}), "
        f"{len(tried) - len(noticed) - len(excused)} surviving"
    )
    sys.exit(1 if found else 0)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("paths", nargs="*", metavar="FILE[::FUNCTION]", help="try all changes in these guarded files")
    parser.add_argument("--all", action="store_true", help="try all changes in all guarded files")
    parser.add_argument("--jobs", type=int, default=2, help="the number of tests that run at a time; default: 2")
    parser.add_argument(
        "--patience",
        type=float,
        default=math.inf,
        metavar="SECONDS",
        help="give up on a change after so many seconds of its likeliest tests; default: run all that reach it",
    )
    parser.add_argument("--cache", type=Path, default=ROOT / "build/mutants", help="default: build/mutants")
    options = parser.parse_args()
    if options.all and options.paths:
        parser.error("--all takes no files")
    return options


def released_functions():
    # An import of that module would load guarded modules.
    versions = (ROOT / "tests/lifecycle/versions.py").read_text()
    commit = re.findall(r'^V\d\w+: Final = "(\w+)"', versions, re.MULTILINE)[-1]
    functions = {}
    for path in git("ls-tree", "--name-only", commit, *GUARDED).split():
        functions |= Module(path, git("show", f"{commit}:{path}")).functions
    return functions


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)


if __name__ == "__main__":
    main()
