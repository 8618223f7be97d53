"""Recognizes the repositories that take pushes, for the parts that exist before `mirror.app.push` is connected."""

from typing import TYPE_CHECKING

from mirror.p2p.cluster.keys import is_advertised

if TYPE_CHECKING:
    from collections.abc import Callable

    from gossip import Node
    from mirror.config.settings.settings import Settings
    from mirror.core.oci import Digest, Repository


def recognize_pushed(settings: Settings) -> Callable[[Repository], bool]:
    """Return a test of whether a repository takes pushes, under any of its names."""
    if not settings.push:
        return lambda _repository: False
    from mirror.push.source import Registries  # noqa: PLC0415

    registries = Registries(settings.push_registries, settings.client_port)
    return lambda repository: registries.find(repository) is not None


def create_link_rule(settings: Settings, node: Node) -> Callable[[Repository, Digest], bool]:
    """Return a test of whether an image of a repository links an object that it lists (`mirror.p2p.cluster.links`).

    A push may list platforms and foreign layers that it does not upload. They could be a private image's objects.
    """
    if not settings.push:
        return lambda _repository, _digest: True
    from mirror.push.catalog import object_key  # noqa: PLC0415

    is_pushed = recognize_pushed(settings)

    def may_link(repository: Repository, digest: Digest) -> bool:
        key = object_key(digest)
        return not is_pushed(repository) or is_advertised(node, key)

    return may_link
