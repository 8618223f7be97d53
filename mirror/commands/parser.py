"""An argument parser with short error messages that suggest the intended command or flag."""

import argparse
import sys
from typing import TYPE_CHECKING, Any, NoReturn

from mirror.commands.overview import EXAMPLES, command_list
from mirror.config.settings.spelling import did_you_mean

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from mirror.commands import Commands


class Parser(argparse.ArgumentParser):
    """The class of the top-level parser and of each command's parser.

    Only the top-level parser sets `commands` (the names of all commands) and `summaries` (their one-line help).
    """

    commands: Collection[str] = ()
    summaries: Mapping[str, str] | None = None

    def format_help(self) -> str:
        """Return the grouped list of commands or, for a command's parser, that command's help with examples."""
        if self.summaries:
            return (
                f"usage: {self.prog} [--help] [--version] COMMAND ...\n\n{self.description}\n\n"
                f"{command_list(self.summaries)}\n`{self.prog} help COMMAND` explains a command.\n"
            )
        examples = "".join(f"  {each}\n" for each in EXAMPLES.get(self.prog.rpartition(" ")[2], ()))
        return super().format_help() + (examples and f"\nexamples:\n{examples}")

    def parse_known_args(self, args: Sequence[str] | None = None, namespace: Any = None) -> Any:  # type: ignore[override]
        """Parse the arguments, and exit if a command, flag or argument is unknown."""
        argv = sys.argv[1:] if args is None else list(args)
        if self.commands and argv and not argv[0].startswith("-") and argv[0] not in self.commands:
            self.error(f"unknown command {argv[0]!r}{did_you_mean(argv[0], self.commands)}")
        options, unknown = super().parse_known_args(argv, namespace)
        if unknown:
            flag = unknown[0].partition("=")[0]
            self.error(
                f"unknown flag {flag}{did_you_mean(flag, self._option_string_actions)}"
                if flag.startswith("-")
                else f"unexpected argument {flag!r}"
            )
        return options, unknown

    def error(self, message: str) -> NoReturn:
        """Exit with a short message. argparse would also print the usage text, which can fill the screen."""
        self.exit(2, f"{self.prog}: {message}\nSee `{self.prog} --help`.\n")


def summaries(commands: Commands[Any]) -> dict[str, str]:
    """The one-line help of each command."""
    return {action.dest: action.help or "" for action in commands._get_subactions()}  # noqa: SLF001 (no public way)
