"""How every command finds its credentials.

`--secret-file` comes first. Without it, a command uses the push token in the environment if that is enough, and
otherwise the secret file that this machine's agent is configured with.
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


def add_secret_option(
    parser: argparse.ArgumentParser, when: str = "if the agents require it (commands_need_secret)"
) -> None:
    """Declare the option."""
    help_text = f"the cluster secret, {when} [default: the secret_file of this machine's agent]"
    parser.add_argument("--secret-file", type=Path, metavar="FILE", help=help_text)


def find_secret(secret_file: Path | None) -> ClusterSecret | None:
    """The secret in that file or else in the configured one; None if there is neither. Raises `AgentError`."""
    from gossip import ClusterSecret, ConfigError

    file = secret_file or installed.secret_file()
    try:
        return ClusterSecret.from_file(file) if file else None
    except ConfigError as error:
        raise AgentError(str(error)) from error


def environment_token() -> str:
    """The push token in the environment; empty if there is none. Raises `AgentError`."""
    token = os.environ.get(TOKEN_VARIABLE, "").strip("\ufeff \t\r\n")
    if not (token.isascii() and token.isprintable()):
        raise AgentError(f"{TOKEN_VARIABLE} is not a push token; `skvaller token` prints one")
    return token


def make_proof(agent: str, secret_file: Path | None) -> Callable[[str, str], Mapping[str, str]] | None:
    """Return a function that signs a command with the cluster secret, or None if the user cannot read the secret.

    Raises `AgentError` if `secret_file` is passed and cannot be used.
    """
    try:
        secret = find_secret(secret_file)
    except AgentError:
        if secret_file is not None:
            raise
        secret = None  # usually only root can read the configured file, and the agent may need no proof
    if secret is None:
        return None

    from mirror.admin.api.command_auth import HEADER, CommandProof

    proof = CommandProof(secret)
    return lambda method, path: {HEADER: proof.make(ask_agent(agent, "node")["name"], method, path, time.time())}
