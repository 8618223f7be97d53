"""Tests the per-registry rules with real components: access to private images, freshness of tags, and the kill
switch.
"""

import asyncio
import re
from pathlib import Path

import pytest

from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import SWITCH_GROUP
from tests.integration.agents import (
    READY_TIMEOUT_S,
    Agent,
    add_job_agent,
    all_agree,
    all_met,
    all_see_image,
    all_see_tag,
    observer,
    start_agents,
)
from tests.integration.security.requests import ask, listing, registry_that_says_yes
from tests.lab import Image, Lab, Login, Node, PullError, Registry
from tests.waiting import until

MEGABYTE = 1_000_000
ALICE = Login("alice", "correct horse")
RIGHT = (ALICE.username, ALICE.password)
WRONG = (ALICE.username, "wrong")
TTL_S = 15
"""Longer than a push and a few requests take."""


def set_for(registry: Registry, rules: str) -> tuple[str, str]:
    """Return the flags that set rules for a registry."""
    return ("--registries", f"{registry.name}={registry.url},{rules}")


async def test_every_node_serves_a_private_image_only_to_clients_that_the_registry_authorizes(lab: Lab) -> None:
    registry = await lab.add_registry("private.test", ALICE)
    image = await registry.publish("team/app:v1", [MEGABYTE, 9 * MEGABYTE])
    one, two, three = nodes = await lab.add_nodes(3)
    agents = await start_agents(nodes, registry)
    await one.pull(image.name, via="cri", auth=RIGHT)
    assert one.content() == image.objects()
    await all_see_image(agents, image, "n1")

    for node in (one, three):
        for digest in image.objects():
            for kind in ("manifests", "blobs"):
                status, head = await ask(node, f"team/app/{kind}/{digest}", registry.name)
                assert status == 401, f"{kind}/{digest} without credentials on {node.name}: {head}"
                assert "repository:team/app:pull" in head, "the challenge includes its scope"
    for name in (image.name, image.pinned):
        for auth in (None, WRONG):
            with pytest.raises(PullError):
                await three.pull(name, via="cri", auth=auth)
    assert three.content() == set()

    registry.forget()
    await two.pull(image.name, via="cri", auth=RIGHT)
    await three.pull(image.pinned, via="cri", auth=RIGHT)
    assert two.content() == three.content() == image.objects()
    asked = [each.path for each in registry.exchanges]
    assert asked
    assert not any("/blobs/" in path for path in asked), (
        "blobs of an authorized manifest need no further authorization, and a peer has them"
    )
    for agent in agents[1:]:
        assert await agent.metric("skvaller_content_bytes_total", face="client", source="peer") > 10 * MEGABYTE


async def test_a_private_image_pulled_by_all_at_once_leaves_the_registry_about_once(lab: Lab) -> None:
    registry = await lab.add_registry("private.test", ALICE)
    image = await registry.publish("team/app:v1", [9 * MEGABYTE, 30 * MEGABYTE])
    nodes = await lab.add_nodes(4)
    await start_agents(nodes, registry)
    await asyncio.gather(*(node.pull(image.name, via="cri", auth=RIGHT) for node in nodes))
    for node in nodes:
        assert node.content() == image.objects()
    size = sum(image.layers().values())
    assert sum(registry.bytes_sent(layer) for layer in image.layers()) < 1.5 * size
    status, _ = await ask(nodes[3], f"team/app/blobs/{next(iter(image.layers()))}", registry.name)
    assert status == 401


async def test_a_wrong_password_for_a_basic_auth_registry_is_tried_only_once(lab: Lab) -> None:
    registry = await lab.add_registry("private.test", Login(*RIGHT, scheme="basic"))
    image = await registry.publish("team/app:v1", [MEGABYTE])
    _, two = nodes = await lab.add_nodes(2)
    agents = await start_agents(nodes, registry)
    await agents[0].pull(image, auth=RIGHT)
    with pytest.raises(PullError):
        await two.pull(image.name, via="cri", auth=WRONG)
    refused = await agents[1].metric("skvaller_requests_total", face="client", status="4xx")
    assert refused == 2, "once without and once with the password, which containerd would repeat four times"
    registry.forget()
    await two.pull(image.name, via="cri", auth=RIGHT)
    assert two.content() == image.objects()
    assert sum(registry.bytes_sent(layer) for layer in image.layers()) == 0


@pytest.mark.parametrize("rules", ["authorize=open", "authorize=upstream"])
@pytest.mark.parametrize("name", ["private.test", "private.test:5000"])
async def test_a_private_digest_in_another_registrys_name_is_refused_whatever_that_registry_says(
    lab: Lab, name: str, rules: str
) -> None:
    registry = await lab.add_registry(name, ALICE)
    image = await registry.publish("team/app:v1", [MEGABYTE, 9 * MEGABYTE])
    nodes = await lab.add_nodes(2)
    places = f"{registry.name}={registry.url} evil.test=http://{lab.gateway}:7000,{rules}"
    places += f" {registry.address}={registry.url},{rules}"
    agents = await start_agents(nodes, extra=("--registries", places))
    await agents[0].pull(image, auth=RIGHT)
    jobs = await add_job_agent(lab, agents, places)
    (layer, size), *_ = image.layers().items()
    async with registry_that_says_yes(lab.gateway, 7000, listing(layer, size, [Digest.of(b"a guess")])) as asked:
        for node in nodes:  # the second lacks the layer, and the first finds that its diff ID is wrong
            with pytest.raises(PullError):
                await node.pull("evil.test/x/y:v1", via="cri")
        assert layer not in nodes[1].content()
        assert "distribution.source.evil.test=x/y" in await nodes[0].ctr("content", "ls", f"digest=={layer}")
        for node in (*nodes, jobs.node):
            for digest in image.objects():
                for kind in ("manifests", "blobs"):
                    status, head = await ask(node, f"x/y/{kind}/{digest}", "evil.test")
                    assert status == 404, f"{kind}/{digest} on {node.name}: {head}"
        assert any(each.startswith("GET") for each in asked), "the only remaining source was that registry"
        statuses = [(await ask(each, f"team/app/blobs/{layer}", registry.address))[0] for each in (nodes[0], jobs.node)]
        assert statuses == [401, 404], "another name of the same registry is another registry"
    # The first node may send the tenant's own manifest and config, unless containerd has collected them.
    for agent in agents:
        sent = re.findall(r" (sha256:\w+): [^:]* sent to ", agent.process.log())
        assert not [each for each in image.objects() if str(each).startswith(tuple(sent))]
        assert bool(sent) == bool(await agent.metric("skvaller_content_bytes_total", face="peer"))


@pytest.mark.parametrize(("login", "requests"), [(None, 1), (Login(*RIGHT, public=True), 2)], ids=["plain", "token"])
async def test_a_public_image_of_a_protected_registry_needs_no_credentials_and_few_requests(
    lab: Lab, login: Login | None, requests: int
) -> None:
    registry = await lab.add_registry("registry.test", login)
    image = await registry.publish("lib/app:v1", [MEGABYTE] * 5)
    _, two = nodes = await lab.add_nodes(2)
    agents = await start_agents(nodes, registry, extra=set_for(registry, "authorize=upstream"))
    await agents[0].pull(image)
    registry.forget()
    await two.pull(image.name, via="cri")
    assert two.content() == image.objects()
    asked = [(each.method, each.path) for each in registry.exchanges]
    assert asked == [("HEAD", "/v2/lib/app/manifests/v1")] * requests, "anonymously, with a token if necessary"
    assert await agents[1].metric("skvaller_requests_total", face="client", status="4xx") == requests - 1


async def test_an_anonymous_client_is_refused_while_the_registry_is_down_unless_unreachable_is_open(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test", ALICE)
    image = await registry.publish("lib/app:v1", [MEGABYTE])
    one, two, three = nodes = await lab.add_nodes(3)
    agents = await start_agents(nodes[:2], registry)
    await agents[0].pull(image, auth=RIGHT)
    await registry.stop()
    with pytest.raises(PullError):
        await two.pull(image.name, via="cri")
    seeds = ("--seeds", f"{one.address}:29993")
    rules = set_for(registry, "unreachable=open")
    third = await start_agents_beside(three, registry, *seeds, *rules)
    await all_see_image([*agents, third], image, "n1")
    await three.pull(image.name, via="cri")
    assert three.content() == image.objects()


async def start_agents_beside(node: Node, registry: Registry, *extra: str) -> Agent:
    """Start a third agent, and wait until it sees the other two."""
    agent = Agent(node, "", (registry,), extra)
    await agent.start()
    await agent.configure_containerd()

    async def has_met() -> bool:
        return await agent.metric("skvaller_gossip_members_normal") == 2

    await until(has_met)
    return agent


async def resolved_digest(node: Node, image: Image) -> Digest:
    """Return the digest that the image's tag resolves to on a node, using HEAD as a runtime does."""
    _, repository = image.name.split("/", 1)
    name, _, tag = repository.rpartition(":")
    _, head = await ask(node, f"{name}/manifests/{tag}", image.name.split("/")[0], "--head")
    return Digest.parse(re.findall(r"^docker-content-digest: (\S+)", head, re.MULTILINE | re.IGNORECASE)[0])


async def test_a_push_is_seen_everywhere_within_the_ttl_and_at_once_after_an_invalidation(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    old = await registry.publish("lib/app:v1", [MEGABYTE])
    _, two, three = nodes = await lab.add_nodes(3)
    agents = await start_agents(nodes, registry, extra=set_for(registry, f"tags=cluster,tag_ttl_s={TTL_S}"))
    await agents[0].pull(old)
    new = await registry.publish("lib/app:v1", [2 * MEGABYTE])
    assert new.root.digest != old.root.digest
    registry.forget()
    assert [await resolved_digest(node, old) for node in nodes] == [old.root.digest] * 3
    assert registry.exchanges == [], "the registry is not asked while the cluster knows"
    await asyncio.sleep(TTL_S)
    await three.pull(new.name, via="cri")
    assert three.content() == new.objects()
    assert sum(each.path.endswith("/v1") for each in registry.exchanges) == 1, "one request informs all nodes"
    await all_see_tag(agents, new.name, new.root.digest)
    assert [await resolved_digest(node, new) for node in nodes] == [new.root.digest] * 3
    assert sum(each.path.endswith("/v1") for each in registry.exchanges) == 1

    newest = await registry.publish("lib/app:v1", [3 * MEGABYTE])
    assert await resolved_digest(two, newest) == new.root.digest
    assert "registry.test/lib/app:v1" in await agents[0].command("invalidate", "registry.test/lib/app:v1")
    await all_agree(agents)
    assert [await resolved_digest(node, newest) for node in nodes] == [newest.root.digest] * 3


async def test_touching_an_old_image_in_containerd_does_not_make_the_clusters_tag_stale(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    one, two, three = nodes = await lab.add_nodes(3)
    agents = await start_agents(nodes, registry)
    old = await registry.publish("lib/app:v1", [MEGABYTE])
    await one.pull(old.name, via="cri")
    new = await registry.publish("lib/app:v1", [2 * MEGABYTE])
    await two.pull(new.name, via="cri")
    await all_see_image(agents, new, "n2")
    await asyncio.sleep(1)
    await one.ctr("images", "label", old.name, "looked=at")
    await asyncio.sleep(1)
    await registry.stop()
    assert await asyncio.gather(*(resolved_digest(node, new) for node in nodes)) == [new.root.digest] * 3
    await three.pull(new.name, via="cri")
    assert three.content() == new.objects()


async def test_pulls_bypass_the_mirror_when_mirroring_is_off(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    image = await registry.publish("lib/app:v1", [MEGABYTE])
    _, two = nodes = await lab.add_nodes(2)
    agents = await start_agents(nodes, registry)
    await agents[0].pull(image)
    await agents[1].command("mirroring", "off")
    registry.forget()
    await two.pull(image.name, via="cri")
    assert two.content() == image.objects()
    assert registry.bytes_sent() > MEGABYTE
    assert await agents[1].probe("readyz") == "ok\n200"
    assert await agents[1].metric("skvaller_mirroring") == 0
    assert await agents[1].metric("skvaller_content_bytes_total") == 0


async def test_the_cluster_wide_kill_switch_stays_off_when_the_node_that_set_it_stops(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    image = await registry.publish("lib/app:v1", [MEGABYTE])
    nodes = await lab.add_nodes(3)
    agents = await start_agents(nodes, registry)
    await agents[0].pull(image)

    async def all_are(state: int) -> bool:
        return [await agent.metric("skvaller_mirroring") for agent in agents if agent.process.running] == [state] * sum(
            agent.process.running for agent in agents
        )

    await agents[0].command("mirroring", "off", "--everywhere")
    await until(lambda: all_are(0), READY_TIMEOUT_S)
    assert (await ask(nodes[1], f"lib/app/manifests/{image.root.digest}", registry.name))[0] == 404
    async with observer(lab) as member:
        await until(lambda: any(len(member.holders(key)) == 3 for key in member.keys_in_group(SWITCH_GROUP)))
    await agents[0].process.stop()
    await all_met(agents[1:])
    assert await all_are(0)
    await agents[0].start()
    await until(lambda: all_are(0), READY_TIMEOUT_S)
    await agents[2].command("mirroring", "on", "--everywhere")
    await until(lambda: all_are(1), READY_TIMEOUT_S)


async def test_a_reload_of_the_settings_does_not_disturb_a_running_pull(lab: Lab, tmp_path: Path) -> None:
    registry = await lab.add_registry("registry.test")
    image = await registry.publish("lib/app:v1", [200 * MEGABYTE])
    _, two = nodes = await lab.add_nodes(2)
    file = tmp_path / "skvaller.toml"
    file.write_text("")
    agents = await start_agents(nodes, registry, extra=("--config", str(file)))
    await agents[0].pull(image)
    registry.forget()
    pulling = asyncio.create_task(two.pull(image.name, via="cri"))
    for number in range(4):
        file.write_text('log_level = "info"\n' + "\n" * number + f"mirroring = {str(number < 3).lower()}\n")
        await asyncio.sleep(0.3)

    async def switched_off() -> bool:
        return await agents[1].metric("skvaller_mirroring") == 0

    await until(switched_off)
    assert {each["name"]: each["value"] for each in await agents[1].ask("settings")}["mirroring"] is False
    await pulling
    reloads = await agents[1].metric("skvaller_reloads_total", result="done")

    async def read_again() -> bool:
        return await agents[1].metric("skvaller_reloads_total", result="done") == reloads + 1

    await two.run("kill", "-HUP", str(agents[1].process.pid))
    await until(read_again)
    assert two.content() == image.objects()
    assert await agents[0].metric("skvaller_incomplete_answers_total") == 0
    assert await agents[1].metric("skvaller_incomplete_answers_total") == 0


async def test_an_agent_uses_the_registry_locations_from_containerds_existing_hosts_files(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    image = await registry.publish("lib/app:v1", [MEGABYTE])
    (node,) = await lab.add_nodes(1)
    agent = Agent(node, "", (), ("--registries-dir", str(node.certs_d)))
    await agent.start()
    await agent.configure_containerd()
    await node.pull(image.name, via="cri")
    assert node.content() == image.objects()
    assert await agent.metric("skvaller_content_bytes_total", face="client", source="upstream") > MEGABYTE
