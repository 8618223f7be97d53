"""Finds the credentials for commands that need them.

`--secret-file` takes precedence. Without that flag, a command that accepts the push token looks for it in the
environment. The last choice is the secret file that this machine's agent is configured with.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.admin.api.client import AgentError, ask_agent
from mirror.config.settings import installed

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Mapping

    from gossip import ClusterSecret

TOKEN_VARIABLE: Final = "SKVALLER_PUSH_TOKEN"  # noqa: S105 (its name)
"""The environment variable that holds the push token."""


def add_secret_option(
    parser: argparse.ArgumentParser, when: str = "if the agents require it (commands_need_secret)"
) -> None:
    """Declare --secret-file. `when` is the part of the help text that says when the secret is needed."""
    help_text = f"the cluster secret, {when} [default: the secret_file of this machine's agent]"
    parser.add_argument("--secret-file", type=Path, metavar="FILE", help=help_text)


def find_secret(secret_file: Path | None) -> ClusterSecret | None:
    """Read the secret from `secret_file`, or else from the file that this machine's agent is configured with.

    Returns None if no file is named in either place. Raises `AgentError` if the file cannot be used.
    """
    from gossip import ClusterSecret, ConfigError

    file = secret_file or installed.secret_file()
    try:
        return ClusterSecret.from_file(file) if file else None
    except ConfigError as error:
        raise AgentError(str(error)) from error


def environment_token() -> str:
    """Return the push token from the environment, or "" if it is not set. Raises `AgentError` if it is malformed."""
    token = os.environ.get(TOKEN_VARIABLE, "").strip("\ufeff \t\r\n")
    if not (token.isascii() and token.isprintable()):
        raise AgentError(f"{TOKEN_VARIABLE} is not a push token; `skvaller token` prints one")
    return token


def make_proof(agent: str, secret_file: Path | None) -> Callable[[str, str], Mapping[str, str]] | None:
    """Return a function that signs a command with the cluster secret, or None if no secret is configured or readable.

    The function takes a request's method and path, and returns the headers to add. Raises `AgentError` if `secret_file`
    is passed and cannot be used.
    """
    try:
        secret = find_secret(secret_file)
    except AgentError:
        if secret_file is not None:
            raise
        secret = None  # usually only root can read the configured file, and the agent may not require a signature
    if secret is None:
        return None

    from mirror.admin.api.command_auth import HEADER, CommandProof

    proof = CommandProof(secret)
    return lambda method, path: {HEADER: proof.make(ask_agent(agent, "node")["name"], method, path, time.time())}
