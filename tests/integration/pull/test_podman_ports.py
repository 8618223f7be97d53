"""podman and skopeo pull through per-registry ports (`registry_ports`): public images that need a token, and private
ones.
"""

import pytest

from tests.integration.agents import Agent, all_see, start_agents
from tests.lab import Lab, Login, Node, PullError, Registry
from tests.lab.node import Client
from tests.lab.registry import Scheme
from tests.lab.requirements import require

MEGABYTE = 1_000_000
PORT = 29996
ALICE = ("alice", "correct horse")


async def nodes_with_registry_port(lab: Lab, registry: Registry, rules: str = "") -> tuple[list[Node], list[Agent]]:
    """Start two nodes whose agents serve the registry at `PORT`, and configure the second one's podman and skopeo for
    it.

    Those clients know no other location of the registry, so everything that they pull comes through the agent.
    """
    nodes = await lab.add_nodes(2)
    ports = ("--registry-ports", f"{registry.name}={PORT}")
    agents = await start_agents(
        nodes, registry, extra=(*ports, "--registries", f"{registry.name}={registry.url}{rules}")
    )
    nodes[1].registries_conf.write_text('unqualified-search-registries = ["docker.io"]\n')
    await agents[1].configure_podman(registry.name, PORT)
    return nodes, agents


@pytest.mark.parametrize("via", ["skopeo", "podman"])
async def test_a_short_name_of_docker_hub_comes_by_tag_from_upstream_and_from_a_peer(lab: Lab, via: Client) -> None:
    require("podman")
    hub = await lab.add_registry("docker.io", Login(*ALICE, public=True))
    (one, two), agents = await nodes_with_registry_port(lab, hub)
    image = await hub.publish("library/nginx:1.27", [MEGABYTE, 9 * MEGABYTE])
    short = "nginx:1.27" if via == "podman" else image.name  # skopeo takes no short names from a file
    await two.pull(short, via)
    assert await agents[1].metric("skvaller_content_bytes_total", face="client", source="upstream") > 10 * MEGABYTE

    other = await hub.publish("library/redis:7", [9 * MEGABYTE])
    await one.pull(other.name)
    await all_see(agents, other.objects(), "n1")
    hub.forget()
    await two.pull("redis:7" if via == "podman" else other.name, via)
    assert [hub.requests_for(layer) for layer in other.layers()] == [0], "from the peer"
    await hub.stop()
    await two.pull(other.pinned, via)


@pytest.mark.parametrize(
    ("via", "scheme", "rules"),
    [("skopeo", "bearer", ",authorize=upstream"), ("skopeo", "basic", ""), ("podman", "bearer", "")],
)
async def test_a_private_image_comes_through_the_port_only_for_clients_that_are_logged_in_there(
    lab: Lab, via: Client, scheme: Scheme, rules: str
) -> None:
    require("podman")
    # Nothing serves TLS at these names, so the clients cannot bypass the mirror. The protected registry has no port in
    # its name, because containerd records origins without the port, which would prevent sharing.
    name = lab.gateway if rules else f"{lab.gateway}:5000"
    registry = await lab.add_registry(name, Login(*ALICE, scheme))
    (one, two), agents = await nodes_with_registry_port(lab, registry, rules)
    image = await registry.publish("team/app:v1", [MEGABYTE, 9 * MEGABYTE])
    await one.pull(image.name, auth=ALICE)
    await all_see(agents, image.objects(), "n1")
    two.login_at = f"127.0.0.1:{PORT}"
    for auth in (None, ("alice", "wrong")):
        with pytest.raises(PullError):
            await two.pull(image.name, via, auth)
    registry.forget()
    await two.pull(image.name, via, ALICE)
    assert await agents[1].metric("skvaller_content_bytes_total", face="client", source="peer") > 10 * MEGABYTE
    assert registry.bytes_sent() < MEGABYTE, "the layers came from the peer"


async def test_the_doctor_reports_that_podman_uses_the_mirror(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    (_, two), agents = await nodes_with_registry_port(lab, registry)
    files = ("--certs-dir", str(two.certs_d), "--containerd-config", str(two.directory / "config.toml"))
    printed = await agents[1].command("doctor", *files, "--registries-conf", str(two.registries_conf))
    assert "podman asks the mirror for registry.test" in printed
