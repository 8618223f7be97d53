"""Declares `skvaller load`, `images`, `save`, `remove` and `token`, and implements `token`."""

from typing import TYPE_CHECKING

from mirror.commands import Commands, images, load, remove, save
from mirror.commands.push_agent import add_token_option, declare, push_token

if TYPE_CHECKING:
    import argparse


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the commands."""
    for command in (load, images, save, remove):
        command.add(commands)
    more = "Anyone who has it can push images, and remove or prefetch pushed ones, but cannot join the cluster."
    add_token_option(declare(commands, "token", _print_token, "print the password for `docker login`", more))


def _print_token(options: argparse.Namespace) -> int:
    print(push_token(options))
    return 0
