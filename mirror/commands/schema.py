"""`skvaller schema`: print the JSON schema of the settings file."""

import json
from typing import TYPE_CHECKING

from mirror.commands import Commands

if TYPE_CHECKING:
    import argparse


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    schema = commands.add_parser(
        "schema",
        help="print the JSON schema of the configuration file",
        description="Print the JSON schema of the configuration file (serve --config), with a description of each key.",
    )
    schema.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    from mirror.config.settings.schema import settings_schema

    print(json.dumps(settings_schema(), indent=2))
    return 0
