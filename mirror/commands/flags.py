"""Helpers for the kinds of flag that several commands have: settings and durations."""

import argparse
from typing import TYPE_CHECKING, Any

from mirror.config.settings.repository_patterns import read_repositories
from mirror.core.options import quoted, read_duration, read_flag

if TYPE_CHECKING:
    from dataclasses import Field


def add_setting(parser: argparse._ActionsContainer, setting: Field[Any], help_text: str) -> None:
    """Declare the flag of a setting. If the setting accepts `true`, the flag without a value means `true`."""
    is_switch = setting.metadata["parse"] in {read_flag, read_repositories}
    bare: dict[str, Any] = {"nargs": "?", "const": "true"} if is_switch else {}
    parser.add_argument(
        f"--{setting.name.replace('_', '-')}",
        metavar=setting.name.upper(),
        help=help_text.replace("%", "%%") or argparse.SUPPRESS,
        default=argparse.SUPPRESS,
        **bare,
    )


def duration(text: str) -> float:
    """Parse a duration such as `90s` or `5m` into seconds. Use this function as the argparse `type` of a flag."""
    try:
        return read_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{quoted(text)} is not {error}") from None
