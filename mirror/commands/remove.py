"""`skvaller remove`: remove pushed images by name, repository, pattern or age."""

import argparse
import re
import sys
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.client import AgentError, add_agent_option
from mirror.commands.push_agent import (
    IMAGE_HELP,
    add_token_option,
    cluster_name,
    declare,
    listed_name,
    push_client,
    pushed_view,
)
from mirror.commands.tables import count_text, printable
from mirror.core.oci import DOCKER_HUB, Digest, is_registry, parse_image_name
from mirror.core.options import DURATION, read_duration

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mirror.commands import Commands
    from mirror.push.catalog import Name
    from mirror.push.client import RegistryClient

REMOVALS_AT_ONCE: Final = 64
"""The maximum number of concurrent removals. They run concurrently because each mostly waits for gossip."""
_WILDCARD: Final = re.compile(r"[*?]")


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    remove = declare(
        commands,
        "remove",
        _remove,
        "remove pushed images from the cluster",
        "A name with a digest removes all tags of that image in its repository. Signatures go with their image. An "
        "image that loses its tag stays under its digest while containers use it or a workload or "
        "prefetch_copies_images names that digest.",
    )
    remove.add_argument("images", nargs="+", metavar="IMAGE", help=f"{IMAGE_HELP}, or a pattern such as 'app:pr-*'")
    remove.add_argument("--repository", action="store_true", help="each IMAGE is a repository: remove all its images")
    remove.add_argument(
        "--older-than",
        type=_seconds,
        metavar="TIME",
        help="only images that were pushed this long ago and are not in use, such as 12h or 30d",
    )
    remove.add_argument("--dry-run", action="store_true", help="print what would be removed")
    add_token_option(remove)
    add_agent_option(remove)


def _seconds(text: str) -> int:
    # A unit is required. A bare 30 is probably meant as days, but as seconds it would remove nearly everything.
    if not re.fullmatch(DURATION, text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration with a unit, such as 90m, 12h or 30d")
    return round(read_duration(text))


def _remove(options: argparse.Namespace) -> int:
    view = pushed_view(options)
    client = None if options.dry_run else push_client(options)
    words = [] if options.repository else options.images
    repositories = options.images if options.repository else []
    names = select_names(view, words, repositories, options.older_than)
    if not names:
        print("no pushed image matches; see `skvaller images`", file=sys.stderr)
    for line in _skipped(view, words, names, options.older_than):
        print(printable(line), file=sys.stderr)
    affected = _affected_images(view)
    for name in names:
        for each in (each for each in affected.get(name, ()) if each.get("in_use")):
            outcome = f"new pods can pull it only as {name.repository}@{each['digest']}, until it is unused"
            if isinstance(name.reference, Digest):
                outcome = "without it, nodes cannot pull it for new pods"
            print(printable(f"warning: {each['name']} is in use by a container; {outcome}"), file=sys.stderr)
        if client is None:  # a dry run
            if name not in affected:
                raise AgentError(f"{name} was not pushed; see `skvaller images`")
            print("\n".join(f"would remove {each['name']}" for each in affected[name]))
    if client is not None:
        _remove_all(client, names, affected)
    return 0


def _remove_all(client: RegistryClient, names: Sequence[Name], affected: Mapping[Name, Sequence[Any]]) -> None:
    """Remove the names. After a failure, start no more removals, and raise that failure.

    Images are removed before their referrers (such as signatures), so that a failure cannot leave an image without its
    signature. `affected` is the result of `_affected_images`.
    """
    from concurrent.futures import ThreadPoolExecutor

    from mirror.push.client import RegistryError
    from mirror.push.saving import subject_of

    failures: list[RegistryError] = []

    def remove(name: Name) -> bool:
        if failures:
            return False
        try:
            client.remove(name)
        except RegistryError as error:
            # A 404 for a listed name is no failure: a referrer disappears together with the image that it refers to.
            if not (name in affected and error.status == 404):
                failures.append(error)
                return False
        return True

    def remove_together(batch: list[Name]) -> None:
        for name, is_removed in zip(batch, threads.map(remove, batch), strict=True):
            if is_removed:
                print(f"removed {name}", flush=True)

    referrers = {name for name in names if any(map(subject_of, affected.get(name, ())))}
    threads = ThreadPoolExecutor(REMOVALS_AT_ONCE)
    try:
        remove_together([name for name in names if name not in referrers])
        remove_together([name for name in names if name in referrers])
    finally:
        threads.shutdown(cancel_futures=True)
    if failures:
        raise failures[0]


def _skipped(
    view: Mapping[str, Any], words: Sequence[str], names: Sequence[Name], older_than_s: int | None
) -> Iterator[str]:
    """Yield messages about the images that a pattern skips only because the pattern does not name their registry.

    For example, 'app:*' selects images of the default registry, which is the first of the view's `registries`. If a
    second registry has matching images too, the message suggests 'REGISTRY/app:*'. `names` are the selected names.
    """
    for registry in sorted({each["name"].partition("/")[0] for each in view["images"]} - {view["registries"][0]}):
        for pattern in (f"{registry}/{each}" for each in words if _WILDCARD.search(each)):
            if count := len(set(select_names(view, [pattern], [], older_than_s)).difference(names)):
                yield f"skipped {count_text(count, 'name')} of {registry}; use the pattern '{pattern}'"


def select_names(
    view: Mapping[str, Any], words: Sequence[str], repositories: Sequence[str], older_than_s: int | None
) -> list[Name]:
    """Select pushed images from `view`, the agent's list of them.

    - `words` has image names and wildcard patterns. A plain name is returned even if it is not in the list, unless
      `older_than_s` is set.
    - `repositories` selects all images in those repositories.
    - `older_than_s`, if set, limits the result to images that are at least that old and not in use.
    """
    from mirror.push.catalog import Name
    from mirror.push.saving import subject_of

    listed = {Name(*parse_image_name(each["name"])): each for each in view["images"]}
    # `named` are the names that the user spelled out. `matched` are those that a pattern or a repository selects.
    patterns = [each for each in words if _WILDCARD.search(each)]
    named = [listed_name(each, view) for each in words if each not in patterns]
    for text in repositories:
        if "@" in text or ":" in text.rpartition("/")[2] or _WILDCARD.search(text):
            raise AgentError(f"--repository takes a name without a tag, a digest or a wildcard, not {text}")
    matched = [
        name
        for name in listed
        if any(text in _repository_texts(name, view["registries"]) for text in repositories)
        or any(_matches(name, each, view["registries"]) for each in patterns)
    ]
    if older_than_s is not None:
        # A referrer is not selected by its own age, because it is removed together with the image that it refers to.
        # The exception is an orphan, whose image is already gone.
        cutoff = view["now"] - older_than_s
        exempt = {n for n, e in listed.items() if e.get("in_use") or (subject_of(e) and not e.get("orphan"))}
        old = {name for name, each in listed.items() if each["pushed_at"] <= cutoff} - exempt
        # Age decides now, so a name that was spelled out is treated like any other match.
        matched = [name for name in (*named, *matched) if name in old]
        named = []
    # Removing the name app@DIGEST also removes all tags of that image. For example, a pattern may match app@DIGEST but
    # not app:v1, which points to the same image. app@DIGEST is then dropped from `matched`, so that app:v1 stays.
    # `staying` has the repository and digest of each name that is not selected.
    staying = {(name.repository, listed[name]["digest"]) for name in listed.keys() - {*named, *matched}}
    matched = [name for name in matched if (name.repository, str(name.reference)) not in staying]
    return list(dict.fromkeys([*named, *matched]))


def _matches(name: Name, pattern: str, registries: Sequence[str]) -> bool:
    """Whether a name matches a wildcard pattern.

    A pattern without a tag or digest is compared with the repository only. A pattern without a registry is compared
    with the repository's short names, such as `app` for `skvaller.internal/app`.
    """
    full, *short = _repository_texts(name, registries)
    first, slash, _ = pattern.partition("/")
    has_reference = "@" in pattern or ":" in pattern.rpartition("/")[2]
    # In 'app:*' the colon begins a tag, so it must not match the colon in 'app@sha256:...'.
    if has_reference and isinstance(name.reference, Digest) != ("@" in pattern):
        return False
    reference = str(name).removeprefix(full) if has_reference else ""
    return any(fnmatchcase(text + reference, pattern) for text in ([full] if slash and is_registry(first) else short))


def _repository_texts(name: Name, registries: Sequence[str]) -> list[str]:
    """Return the full name of the repository, followed by the short names (without a registry) that refer to it."""
    repository = name.repository
    short = {repository.name, repository.name.removeprefix("library/") if repository.registry == DOCKER_HUB else ""}
    valid = (each for each in sorted(short) if each and cluster_name(each, registries).repository == repository)
    return [str(repository), *valid]


def _affected_images(view: Mapping[str, Any]) -> dict[Name, list[Mapping[str, Any]]]:
    """Map each tag and digest name to the listed images that would be removed with that name."""
    from mirror.push.catalog import Name

    affected: dict[Name, list[Mapping[str, Any]]] = {}
    for each in view["images"]:
        repository, reference = parse_image_name(each["name"])
        for tag_or_digest in {reference, Digest.parse(each["digest"])}:
            affected.setdefault(Name(repository, tag_or_digest), []).append(each)
    return affected
