"""Helpers for the commands that handle pushed images: listing them, finding the push token, and mapping names."""

from __future__ import annotations

from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.client import AgentError, ask_agent
from mirror.commands import Commands, complain
from mirror.commands.secret_option import TOKEN_VARIABLE, add_secret_option, environment_token, find_secret
from mirror.commands.tables import printable
from mirror.core.oci import DOCKER_HUB, InvalidReferenceError, Repository, parse_image_name

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from mirror.push.catalog import Name
    from mirror.push.client import RegistryClient

IMAGE_HELP: Final = "such as skvaller.internal/app:dev, or app:dev"


def declare(
    commands: Commands[argparse.ArgumentParser],
    name: str,
    run: Callable[[argparse.Namespace], int],
    summary: str,
    more: str,
) -> argparse.ArgumentParser:
    """Declare a command whose errors end it with a message and exit code 1."""
    parser = commands.add_parser(name, help=summary, description=f"{summary[0].upper()}{summary[1:]}. {more}")
    parser.set_defaults(run=partial(_run, run))
    return parser


def add_token_option(parser: argparse.ArgumentParser) -> None:
    """Declare --secret-file for a command that needs the push token."""
    add_secret_option(parser, f"unless ${TOKEN_VARIABLE} has the push token")


def pushed_view(options: argparse.Namespace) -> Any:
    """The agent's list of pushed images. Raises `AgentError`, also if push is off."""
    view = ask_agent(options.agent, "pushed")
    if not view["registries"]:
        raise AgentError("this agent does not accept pushes; set push = true (in the chart: push.enabled)")
    return view


def push_client(options: argparse.Namespace) -> RegistryClient:
    """A client whose token the agent has accepted."""
    from mirror.push.client import RegistryClient

    client = RegistryClient(options.agent, push_token(options))
    client.check_token()
    return client


def push_token(options: argparse.Namespace) -> str:
    """The push token from --secret-file, the environment or this machine's secret, in that order."""
    from mirror.push.token import PushTokens

    if options.secret_file is None and (token := environment_token()):
        return token
    if (secret := find_secret(options.secret_file)) is None:
        raise AgentError(f"this needs the cluster secret (--secret-file) or the push token ({TOKEN_VARIABLE})")
    return PushTokens(secret).current


def cluster_name(text: str, registries: Sequence[str]) -> Name:
    """An image's name in the cluster. If its registry is not in `registries`, it moves to the first of them."""
    from mirror.push.catalog import Name

    repository, reference = parse_image_name(text)
    if not any(repository.registry == each or fnmatchcase(repository.registry, each) for each in registries):
        path = repository.name.removeprefix("library/") if repository.registry == DOCKER_HUB else repository.name
        first, _, rest = path.partition("/")  # as in localhost:29990/skvaller.internal/app
        repository = Repository(first, rest) if rest and first in registries else Repository(registries[0], path)
    return Name(repository, reference)


def listed_name(text: str, view: Mapping[str, Any]) -> Name:
    """Like `cluster_name`, but a listed name stays as it is: its registry may have left `push_registries`."""
    from mirror.push.catalog import Name

    is_listed = any(each["name"] == text for each in view["images"])
    return Name(*parse_image_name(text)) if is_listed else cluster_name(text, view["registries"])


def platforms_text(platforms: Iterable[str]) -> str:
    """Platforms for a message, without those of attestations."""
    return ", ".join(dict.fromkeys(each for each in platforms if each and not each.startswith("unknown/")))


def _run(run: Callable[[argparse.Namespace], int], options: argparse.Namespace) -> int:
    from mirror.push.archives import ArchiveError
    from mirror.push.client import RegistryError

    try:
        return run(options)
    except (AgentError, ArchiveError, InvalidReferenceError, RegistryError) as error:
        complain(printable(str(error)))
        return 1
