"""Helpers for the commands that handle pushed images: listing them, finding the push token, and mapping names."""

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
    """Declare a command that calls `run`. If `run` raises an expected error, the command prints it and exits with 1.

    `summary` is the one-line help. The command's description is `summary` followed by `more`.
    """
    parser = commands.add_parser(name, help=summary, description=f"{summary[0].upper()}{summary[1:]}. {more}")
    parser.set_defaults(run=partial(_run, run))
    return parser


def add_token_option(parser: argparse.ArgumentParser) -> None:
    """Declare --secret-file for a command that needs the push token."""
    add_secret_option(parser, f"unless ${TOKEN_VARIABLE} has the push token")


def pushed_view(options: argparse.Namespace) -> Any:
    """Request the list of pushed images from the agent. Raises `AgentError` if that fails or if push is off."""
    view = ask_agent(options.agent, "pushed")
    if not view["registries"]:
        raise AgentError("this agent does not accept pushes; set push = true (in the chart: push.enabled)")
    return view


def push_client(options: argparse.Namespace) -> RegistryClient:
    """Create a client for the agent's registry API, and check that the agent accepts the push token."""
    from mirror.push.client import RegistryClient

    client = RegistryClient(options.agent, push_token(options))
    client.check_token()
    return client


def push_token(options: argparse.Namespace) -> str:
    """Return the push token.

    It is derived from --secret-file if that flag is set. Otherwise it is read from the environment or, failing that,
    derived from the secret of this machine's agent.
    """
    from mirror.push.token import PushTokens

    if options.secret_file is None and (token := environment_token()):
        return token
    if (secret := find_secret(options.secret_file)) is None:
        raise AgentError(f"this needs the cluster secret (--secret-file) or the push token ({TOKEN_VARIABLE})")
    return PushTokens(secret).current


def cluster_name(text: str, registries: Sequence[str]) -> Name:
    """Return the name that the image `text` has in the cluster.

    `registries` lists the registries that accept pushes. An image of any other registry is renamed into the first one
    in the list, so `app:dev` becomes `skvaller.internal/app:dev`. If its path starts with a registry from the list, as
    in `localhost:29990/skvaller.internal/app`, it goes into that registry instead.
    """
    from mirror.push.catalog import Name

    repository, reference = parse_image_name(text)
    if not any(repository.registry == each or fnmatchcase(repository.registry, each) for each in registries):
        path = repository.name.removeprefix("library/") if repository.registry == DOCKER_HUB else repository.name
        first, _, rest = path.partition("/")
        repository = Repository(first, rest) if rest and first in registries else Repository(registries[0], path)
    return Name(repository, reference)


def listed_name(text: str, view: Mapping[str, Any]) -> Name:
    """Like `cluster_name`, but return `text` unchanged if it is in the list of pushed images.

    The registry of such an image may have been removed from `push_registries` since the image was pushed.
    """
    from mirror.push.catalog import Name

    is_listed = any(each["name"] == text for each in view["images"])
    return Name(*parse_image_name(text)) if is_listed else cluster_name(text, view["registries"])


def platforms_text(platforms: Iterable[str]) -> str:
    """Join platforms for a message. Omits `unknown/...`, the placeholder platform of attestation manifests."""
    return ", ".join(dict.fromkeys(each for each in platforms if each and not each.startswith("unknown/")))


def _run(run: Callable[[argparse.Namespace], int], options: argparse.Namespace) -> int:
    from mirror.push.archives import ArchiveError
    from mirror.push.client import RegistryError

    try:
        return run(options)
    except (AgentError, ArchiveError, InvalidReferenceError, RegistryError) as error:
        complain(printable(str(error)))
        return 1
