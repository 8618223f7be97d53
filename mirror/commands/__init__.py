"""The commands of `skvaller`.

A command's module declares it in `add(commands)`, and `every.py` says how the command line finds those modules. The
remaining modules, such as `flags` and `tables`, have what several commands share.

A command imports its heavier dependencies only when it runs, so that `--help` is fast. It returns its exit code. Unless
its help says otherwise, that is 0 for success, 1 for a failure and 2 for wrong usage.

Read `serve.py` first.
"""

import argparse
import sys

from mirror.core.error_text import describe_error
from mirror.core.errors import without_credentials

Commands = argparse._SubParsersAction  # noqa: SLF001 (argparse has no public name for what add_subparsers returns)


def complain(error: BaseException | str) -> None:
    """Print an error message to standard error, after removing any credentials from it."""
    text = describe_error(error) if isinstance(error, BaseException) else error
    print(f"skvaller: {without_credentials(text)}", file=sys.stderr)
