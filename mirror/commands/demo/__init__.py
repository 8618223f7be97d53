"""`skvaller demo`: run a registry and four agents on this machine, and pull an image through them."""

from typing import TYPE_CHECKING

from mirror.commands import Commands

if TYPE_CHECKING:
    import argparse


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    demo = commands.add_parser(
        "demo",
        help="run a demo with a registry and four agents on this machine",
        description="Start a registry and four agents on loopback, and pull a public and a private image through them. "
        "Then stop the registry, and pull both again. Nothing but Python is needed.",
    )
    demo.add_argument("--once", action="store_true", help="exit after the pulls, with 0 if every check passed")
    demo.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    from mirror.commands.demo.run import run_demo

    return run_demo(once=options.once)
