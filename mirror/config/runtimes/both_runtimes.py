"""Decides whose hosts the agent uses on a machine that has both containerd and Docker.

Each runtime has its own caches, and a cache may give a tag another image than the registry does. The agent has one list
of hosts for each registry, which is that of its *main* runtime. Where the other runtime lists other hosts, the agent
answers it with 404, so that it asks those itself. Where they list the same, the agent serves both, and also takes the
other's scheme and certificates for a registry if the main runtime has no settings for it.

The main runtime is Docker if `docker_socket` is set, and otherwise containerd, as on a node with a kubelet.
"""

from typing import TYPE_CHECKING, Final

from mirror.pull.policy import OtherRuntime
from mirror.upstream.endpoints import FOR_ALL, ExistingHosts, read_host, usual_endpoint

if TYPE_CHECKING:
    from collections.abc import Mapping

    Hosts = Mapping[str, ExistingHosts]

DOCKER: Final = ("docker/", "buildkit/")
"""The starts of Docker's User-Agents, with either image store. `docker build` sends the second."""
CONTAINERD: Final = ("containerd/",)


def combine(main: Hosts, other: Hosts, other_user_agents: tuple[str, ...]) -> tuple[Hosts, OtherRuntime]:
    """Return the hosts that the agent uses, and the registries for which it does not serve the other runtime."""
    differs = {name: _differ(name, main, other) for name in (FOR_ALL, *main, *other)}
    alike = {name: hosts for name, hosts in other.items() if not differs[name]}
    by_default = differs.pop(FOR_ALL)
    return with_missing(main, alike), OtherRuntime(other_user_agents, differs, by_default)


def with_missing(first: Hosts, second: Hosts) -> Hosts:
    """Return `first`, with the hosts of `second` for the registries for which it has no settings."""
    default = first.get(FOR_ALL, ExistingHosts())

    def is_missing(name: str) -> bool:
        return first.get(name, default) in {ExistingHosts(), ExistingHosts(itself=usual_endpoint(name))}

    return {**first, **{name: hosts for name, hosts in second.items() if is_missing(name)}}


def _differ(name: str, *runtimes: Hosts) -> bool:
    """Whether the runtimes ask different servers for a registry's images. A `server` can be a cache too."""
    files = [each.get(name) or each.get(FOR_ALL, ExistingHosts()) for each in runtimes]
    caches = {tuple(cache.url for cache in each.others) for each in files}
    obstacles = {(each.problem, not each.itself or each.itself.gives) for each in files}
    addresses = {read_host((each.itself and each.itself.url) or usual_endpoint(name).url) for each in files}
    return len(caches) > 1 or len(obstacles) > 1 or len(addresses) > 1
