"""Clusters of the last release follow their row of the changelog's table, meet an outage, and roll back."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from functools import partial

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.integration.agents import CLIENT_PORT, COMMAND, ROOT, ROUTER_PORT, Agent, all_joined, all_see_image
from tests.integration.ordinary import LAST_RELEASE, code_of
from tests.lab import Login, PullError
from tests.lab.credential_provider import CredentialProvider
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]

LOGIN = ("alice", "correct horse")
ECR = "000000000000.dkr.ecr.test-1.amazonaws.com"
TOKEN_PORT = 7000
PODMAN_PORT = 29996
AGENTS_GROUP = "4242"
OPEN = 'authorize = "open"'


def step(setup: str, line: str) -> str:
    """Return `line`, which the table's row for `setup` must name."""
    [row] = [each for each in (ROOT / "CHANGELOG.md").read_text().splitlines() if each.startswith(f"| {setup}")]
    assert line in row.split("|")[3]
    return line


class Cluster:
    """The `holder` has an image. The `other` node needs it in an outage, with the password `auth`."""

    @classmethod
    async def of(cls, lab, login=Login(*LOGIN), name="private.test", auth=LOGIN):  # noqa: B008 (frozen)
        return await cls.around(lab, await lab.add_registry(name, login), auth)

    @classmethod
    async def around(cls, lab, registry, auth):
        self = cls()
        self.directory = lab.directory
        self.auth = auth
        self.registry = registry
        self.image = await self.registry.publish("team/app:1", [1000])
        self.holder, self.other = self.nodes = await lab.add_nodes(2)
        self.released = await asyncio.to_thread(code_of, LAST_RELEASE)
        self.set("")
        return self

    def set(self, text, nodes=None):
        for node in nodes or self.nodes:
            (node.directory / "settings.toml").write_text(text)

    def rule(self, *lines):
        return "\n".join([f'[registries."{self.registry.name}"]', *lines])

    def logins(self):
        file = self.directory / "logins.json"
        file.write_text(json.dumps({"auths": {self.registry.address: {"username": LOGIN[0], "password": LOGIN[1]}}}))
        return file

    async def block_agents(self, port):
        rule = f"OUTPUT -p tcp --dport {port} -m owner --gid-owner {AGENTS_GROUP} -j REJECT".split()
        for node in self.nodes:
            await node.run("iptables", "--wait", "-A", *rule)

    async def install(self):
        """Start the last release, which must accept the settings for the upgrade."""
        within = "setpriv", "--regid", AGENTS_GROUP, "--clear-groups"
        self.agents = []
        for node in self.nodes:
            flags = "--config", node.directory / "settings.toml", "--registries-dir", node.certs_d, "--grace-s", "1"
            self.agents.append(Agent(node, f"{self.holder.address}:{ROUTER_PORT}", (), flags, self.released, within))
        await asyncio.gather(*(each.start() for each in self.agents))
        for agent in self.agents:
            await agent.configure_containerd()
        await all_joined(self.agents)

    async def pull(self):
        await self.holder.pull(self.image.name, auth=self.auth)
        await all_see_image(self.agents, self.image, self.holder.name)

    async def roll(self, code=ROOT):
        for agent in self.agents:
            await agent.update(code)
            await agent.configure_containerd()
            await all_joined(self.agents)

    async def is_covered(self):
        [row] = (await self.agents[0].ask(f"running?nodes=none&images={self.image.name}"))["images"]
        return row["covered"]

    async def is_at_risk(self):
        return not await self.is_covered()

    async def assert_refuses_strangers(self):
        with pytest.raises(PullError):
            await self.other.pull(self.image.pinned, auth=("mallory", "a guess"))

    async def outage(self, *, is_private=False):
        await all_see_image(self.agents, self.image, self.holder.name)
        with self.registry.refusing(503, {}):
            if is_private:
                await self.assert_refuses_strangers()
            with suppress(PullError):  # a kubelet tries again
                await self.other.pull(self.image.name, auth=self.auth)
            await self.other.pull(self.image.name, auth=self.auth)
        await self.other.remove(self.image.name)

    async def finish(self, *, is_private=False, for_rollback=None):
        """The check passes, an outage is covered, and so is another one after the rollback."""
        await until(self.is_covered)
        await self.outage(is_private=is_private)
        if for_rollback is not None:
            self.set(for_rollback)
        await self.roll(self.released)
        await self.outage()


async def test_pull_secrets(lab):
    cluster = await Cluster.of(lab)
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    assert await cluster.is_at_risk()
    step("Pull secrets", "start one pod")
    await cluster.pull()
    await cluster.finish(is_private=True)


async def test_a_cloud_identity(lab):
    cluster = await Cluster.of(lab, Login(*LOGIN, scheme="basic"), ECR)
    provider = CredentialProvider(lab.directory / "provider", {ECR: LOGIN}, "ecr-credential-provider")
    setting = step("The nodes' cloud identity", "prefetch_provider")
    cluster.set(f'{setting} = "{provider.path}"')
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    await cluster.assert_refuses_strangers()
    cluster.auth = "AWS", "a password that no agent has seen"
    await cluster.finish()


async def test_another_credential_provider(lab):
    cluster = await Cluster.of(lab)
    provider = CredentialProvider(lab.directory / "provider", {"private.test": LOGIN})
    setting = step("A credential provider other", "prefetch_provider_images")
    cluster.set(f'prefetch_provider = "{provider.path}"\n{setting} = ["private.test"]')
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    await cluster.assert_refuses_strangers()
    await cluster.finish()


async def test_long_lived_secrets_for_a_clouds_registry(lab):
    cluster = await Cluster.of(lab, Login(*LOGIN, scheme="basic"), ECR)
    cluster.set(step("Long-lived pull secrets", 'prefetch_provider_images = ["none"]'))
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    await cluster.pull()
    await cluster.finish(is_private=True)


async def test_a_login_in_the_runtime(lab):
    cluster = await Cluster.of(lab, auth=None)
    table = f'[plugins."io.containerd.grpc.v1.cri".registry.configs."{cluster.registry.address}".auth]'
    for node in cluster.nodes:
        with (node.directory / "config.toml").open("a") as config:
            config.write('{}\nusername = "{}"\npassword = "{}"\n'.format(table, *LOGIN))
        await node.containerd.restart()
        await node.ready()
    cluster.set(f'{step("A login in the runtime", "registry_auth_file")} = "{cluster.logins()}"')
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    await cluster.pull()
    await cluster.finish()


async def test_an_import_whose_registry_never_answers(lab):
    cluster = await Cluster.of(lab, auth=None)
    archive = lab.directory / "app.tar"
    places = f"oci:{cluster.image.layout}:team-app-1", f"oci-archive:{archive}:{cluster.image.name}"
    await cluster.holder.run("skopeo", "--insecure-policy", "copy", "--preserve-digests", *places)
    await cluster.holder.ctr("images", "import", str(archive))
    await cluster.registry.stop()
    cluster.set(cluster.rule(step("Imported images", OPEN)))
    await cluster.install()
    await cluster.roll()
    await cluster.finish()


async def test_a_registry_that_only_the_runtime_reaches(lab):
    cluster = await Cluster.of(lab)
    await cluster.block_agents(cluster.registry.address.partition(":")[2])
    cluster.set(cluster.rule(step("A registry whose CA or proxy", OPEN)))
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    await cluster.finish()


async def test_a_token_server_that_only_the_runtime_reaches(lab):
    """With `--containerd newest`, this also follows the row for the destination policy."""
    registry = await lab.add_registry("private.test", Login(*LOGIN, token_server=f"http://{lab.gateway}:{TOKEN_PORT}"))
    tokens = web.Application()
    tokens.router.add_route("*", "/token", registry.issuer.answer)
    async with TestServer(tokens, host=lab.gateway, port=TOKEN_PORT):
        cluster = await Cluster.around(lab, registry, LOGIN)
        await cluster.block_agents(TOKEN_PORT)
        step("containerd 2.4.4, with identity tokens", "enforce_destination_policy = false")
        for node in cluster.nodes:
            node.configure(enforce_destination_policy=False)
            await node.containerd.restart()
            await node.ready()
        cluster.set(cluster.rule(step("A token server", OPEN)))
        await cluster.install()
        await cluster.pull()
        await cluster.roll()
        await cluster.finish()


async def test_the_earlier_tutorials_login_for_every_pod(lab):
    cluster = await Cluster.of(lab)
    cluster.set(f'registry_auth_file = "{cluster.logins()}"')
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    await until(cluster.is_covered)
    step("`registryPullSecret`", "move it to `prefetch.pullSecret`")
    cluster.set(f'prefetch_auth_file = "{cluster.logins()}"')
    await cluster.roll()
    await until(cluster.is_at_risk)
    await cluster.pull()
    await cluster.finish(is_private=True)


async def test_a_rule_that_only_one_node_had(lab):
    cluster = await Cluster.of(lab)
    cluster.set(rule := cluster.rule('authorize = "upstream"'), [cluster.holder])
    await cluster.install()
    await cluster.pull()
    step("`authorize` rules", "the same rules")
    cluster.set(rule)
    await cluster.roll()
    await cluster.pull()
    await until(cluster.is_covered)
    await cluster.outage(is_private=True)
    await cluster.roll(cluster.released)
    await cluster.other.pull(cluster.image.name, auth=LOGIN)  # that release has no cover with this rule


async def test_shared_tags_and_encryption_turned_off(lab):
    cluster = await Cluster.of(lab, None, auth=None)
    shared = step("A strict limit", 'tags = "cluster"')
    cluster.set(before := cluster.rule(shared, step("A strict limit", "tag_ttl_s = 10")))
    await cluster.install()
    await cluster.pull()
    await cluster.roll()
    step("Links of 10 Gbit/s", "turn it off")
    cluster.set("encrypt = false\n" + cluster.rule(shared, "tag_ttl_s = 1"))
    await cluster.roll()
    await cluster.finish(for_rollback=before)


async def test_an_entry_that_the_operator_wrote(lab):
    cluster = await Cluster.of(lab, None, auth=None)
    await cluster.install()
    for agent in cluster.agents:
        agent.configure_containerd = lambda: asyncio.sleep(0)

    def write_entries(port):
        for node in cluster.nodes:
            (node.certs_d / "_default" / "hosts.toml").unlink(missing_ok=True)
            entry = f'server = "{cluster.registry.url}"\n[host."http://127.0.0.1:{port}"]\n'
            (node.certs_d / cluster.registry.name / "hosts.toml").write_text(entry)

    write_entries(CLIENT_PORT)
    await cluster.pull()
    await cluster.roll()
    cluster.set(f"{step('GKE, Bottlerocket, OpenShift, or an entry', 'low_ports')} = true")
    await cluster.roll()
    write_entries(990)
    await until(cluster.is_covered)
    await cluster.outage()
    write_entries(CLIENT_PORT)
    cluster.set("")
    await cluster.roll(cluster.released)
    await cluster.outage()


async def test_podman_that_was_configured_by_hand(lab):
    cluster = await Cluster.of(lab, None, auth=None)
    node, port = cluster.other, f"{cluster.registry.name}={PODMAN_PORT}"
    cluster.set(f'registry_ports = "{port}"')
    await cluster.install()
    command = step("podman or CRI-O", "configure --runtime podman").split()

    async def configure(code):
        environment = {"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1"}
        places = "--registry-ports", port, "--registries-conf", node.registries_conf
        await node.run(*COMMAND, *command, *places, environment=environment)

    async def outage(tag):
        cluster.image = await cluster.registry.publish(f"team/app:{tag}", [1000])
        await cluster.pull()
        with cluster.registry.refusing(503, {}):
            await node.pull(cluster.image.name, "podman")

    node.registries_conf.write_text("")  # the lab's own entry would hide the agent's
    await configure(cluster.released)
    await outage("before")
    await cluster.roll()
    await outage("unchecked")
    await configure(ROOT)
    assert list(node.registries_conf.parent.rglob("skvaller.crt"))
    await outage("checked")
    await cluster.roll(cluster.released)
    await configure(cluster.released)
    await outage("after")


async def test_a_script_that_switches_all_nodes(lab):
    cluster = await Cluster.of(lab, None, auth=None)
    url = f"http://127.0.0.1:{CLIENT_PORT}/-/mirroring"

    async def has_followed(is_on):
        return await cluster.agents[1].metric("skvaller_mirroring") == is_on

    async def switch_off_and_on():
        for is_on in False, True:
            query = f"on={json.dumps(is_on)}&everywhere=true"
            await cluster.holder.run("curl", "--silent", "--fail", "-X", "POST", f"{url}?{query}")
            await until(partial(has_followed, is_on))

    cluster.set(step("Scripts that POST", "commands_need_secret = false"))
    await cluster.install()
    await cluster.roll()
    await switch_off_and_on()
    await cluster.pull()
    await cluster.finish()
    await switch_off_and_on()


async def test_a_restore_of_a_private_image_that_the_node_lacks(lab):
    cluster = await Cluster.of(lab)
    step("`prefetch --restore`", "containerd.pinBytesMax")
    cluster.set(f'prefetch_auth_file = "{cluster.logins()}"\ncontainerd_pin_bytes_max = "1G"')
    await cluster.install()
    await cluster.roll()
    newer = await cluster.registry.publish("team/app:2", [2000])
    await cluster.pull()  # the row for pull secrets
    await cluster.agents[0].command("prefetch", "--restore", newer.name)
    assert any(newer.objects() <= node.content() for node in cluster.nodes)
    assert not any([newer.name in await node.images() for node in cluster.nodes]), "it would need no password there"
    with cluster.registry.refusing(503, {}):
        await cluster.holder.pull(newer.name, auth=LOGIN)
    await cluster.roll(cluster.released)
    await all_see_image(cluster.agents, newer, cluster.holder.name, only=False)
    with cluster.registry.refusing(503, {}):
        await cluster.other.pull(newer.name, auth=LOGIN)
