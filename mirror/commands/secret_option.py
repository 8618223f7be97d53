"""Finds the credentials for commands that need them.

`--secret-file` takes precedence. Without that flag, a command that accepts the push token looks for it in the
environment. The last choice is the secret file that this machine's agent is configured with.
"""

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
    parser: argparse.ArgumentParser, when: str = "for a command that affects all nodes, or a user other than root"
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
    secret = _optional_secret(secret_file)
    if secret is None:
        return None
    return lambda method, path: _signed(secret, ask_agent(agent, "node")["name"], method, path)


def credentials(secret_file: Path | None, agent: str, method: str, path: str) -> dict[str, str]:
    """Return the headers that admit a user other than root to the agent whose name is `agent`. They may be none.

    Raises `AgentError` if `secret_file` is passed and cannot be used, or if the push token is malformed.
    """
    from mirror.admin.api.command_auth import TOKEN_HEADER

    if secret := _optional_secret(secret_file):
        return _signed(secret, agent, method, path)
    token = environment_token()
    return {TOKEN_HEADER: token} if token else {}


def _optional_secret(secret_file: Path | None) -> ClusterSecret | None:
    try:
        return find_secret(secret_file)
    except AgentError:
        if secret_file is not None:
            raise
        return None  # usually only root can read the configured file, and the agent may not require a signature


def _signed(secret: ClusterSecret, agent: str, method: str, path: str) -> dict[str, str]:
    from mirror.admin.api.command_auth import HEADER, CommandProof

    return {HEADER: CommandProof(secret).make(agent, method, path, time.time())}
