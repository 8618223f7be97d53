"""`skvaller help` and `skvaller version`. Users of docker and kubectl expect them as commands, not only as flags."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mirror.commands import Commands
    from mirror.commands.parser import Parser


def add(commands: Commands[Parser], program: Parser) -> None:
    """Declare both commands. They pass `--version` or `--help` to `program`, the top-level parser, which then exits."""
    version = commands.add_parser("version", help="print the version", description="Print this program's version.")
    version.set_defaults(run=lambda _: program.parse_args(["--version"]))
    explain = commands.add_parser("help", help="explain a command", description="Explain a command, or list them all.")
    explain.add_argument("command", nargs="?", metavar="COMMAND", help="the command to explain")
    explain.set_defaults(run=lambda options: program.parse_args([*filter(None, [options.command]), "--help"]))
