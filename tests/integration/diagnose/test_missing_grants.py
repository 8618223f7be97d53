"""The check, `explain` and `doctor` name each setup without outage cover, and their remedy cures it."""

import json
from contextlib import asynccontextmanager, suppress

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.integration.agents import CLIENT_PORT, ROOT, ROUTER_PORT, Agent, all_agree, all_joined, all_see_image
from tests.integration.diagnose.doctor import doctor
from tests.lab import Login, PullError
from tests.lab.credential_provider import CredentialProvider
from tests.waiting import until

LOGIN = ("alice", "correct horse")
ECR = "000000000000.dkr.ecr.test-1.amazonaws.com"
TOKEN_PORT = 7000
AGENTS_GROUP = "4242"


class Scene:
    """The `holder` has a private image. The `other` node needs it in an outage."""

    @classmethod
    async def of(cls, lab, name="private.test", scheme="bearer"):
        return await cls.with_registry(lab, await lab.add_registry(name, Login(*LOGIN, scheme=scheme)))

    @classmethod
    async def with_registry(cls, lab, registry, within=()):
        self = cls()
        self.registry = registry
        self.image = await self.registry.publish("team/app:1", [1000])
        self.holder, self.other = await lab.add_nodes(2)
        self.settings = lab.directory / "settings.toml"
        self.settings.write_text("")
        self.agents = [
            Agent(node, f"{self.holder.address}:{ROUTER_PORT}", (), self._flags(node), within=within)
            for node in (self.holder, self.other)
        ]
        return self

    def _flags(self, node):
        return "--config", self.settings, "--registries-dir", node.certs_d, "--grace-s", "1"

    async def install(self):
        for agent in self.agents:
            await agent.start()
            await agent.configure_containerd()
        await all_joined(self.agents)

    async def set(self, line):
        self.settings.write_text(line)
        for agent in self.agents:
            await agent.update(ROOT)
        await all_joined(self.agents)

    async def row(self, cause):
        """Wait until the holder's check has this cause for the image, and return its row."""

        async def found():
            [row] = (await self.agents[0].ask(f"running?nodes=none&images={self.image.name}"))["images"]
            return row if row["cause"] == cause and row["covered"] == (cause is None) else None

        return await until(found)

    async def assert_named(self, cause, line):
        await all_see_image(self.agents, self.image, self.holder.name)
        row = await self.row(cause)
        assert row["risk"] == "no_grant"
        assert line in row["remedy"]
        assert row["remedy"] in await self.agents[0].command("explain", self.image.name)
        return row

    async def assert_covered(self, auth=None):
        await self.row(None)
        await all_agree(self.agents)
        with self.registry.refusing(503, {}):
            with suppress(PullError):  # a kubelet tries again
                await self.other.pull(self.image.name, auth=auth)
            await self.other.pull(self.image.name, auth=auth)
        assert self.other.content() == self.image.objects()


@asynccontextmanager
async def behind_a_firewall(lab, *, public):
    """Yield an installed scene whose token server only containerd reaches, and a function that removes the firewall."""
    login = Login(*LOGIN, public=public, token_server=f"http://{lab.gateway}:{TOKEN_PORT}")
    registry = await lab.add_registry("private.test", login)

    async def firewall(action):
        rule = f"OUTPUT -p tcp --dport {TOKEN_PORT} -m owner --gid-owner {AGENTS_GROUP} -j REJECT".split()
        for node in scene.holder, scene.other:
            await node.run("iptables", "--wait", action, *rule)

    tokens = web.Application()
    tokens.router.add_route("*", "/token", registry.issuer.answer)
    async with TestServer(tokens, host=lab.gateway, port=TOKEN_PORT):
        scene = await Scene.with_registry(lab, registry, ("setpriv", "--regid", AGENTS_GROUP, "--clear-groups"))
        await firewall("-A")
        await scene.install()
        yield scene, lambda: firewall("-D")


async def test_a_public_image_needs_nothing_although_only_the_runtime_reaches_the_token_server(lab):
    async with behind_a_firewall(lab, public=True) as (scene, _):
        await scene.holder.pull(scene.image.name)
        await scene.assert_covered()


async def test_a_private_image_stays_private_until_the_agent_reaches_the_token_server(lab):
    async with behind_a_firewall(lab, public=False) as (scene, remove_firewall):
        await scene.holder.pull(scene.image.name, auth=LOGIN)
        await scene.assert_named("no_token_server", "firewall")
        with pytest.raises(PullError):
            await scene.other.pull(scene.image.pinned)
        await remove_firewall()
        await scene.set("")  # restarts the agents
        await scene.holder.pull(scene.image.name, auth=LOGIN)
        await scene.assert_covered(LOGIN)


async def test_another_nodes_pull_secret_is_no_cover_for_podman(lab):
    scene = await Scene.of(lab)
    layout = "--store", "oci-layout", "--layout-dir", scene.other.directory / "layout"
    flags = *scene._flags(scene.other), *layout, "--containerd-socket", scene.other.directory / "absent"
    scene.agents[1] = Agent(scene.other, f"{scene.holder.address}:{ROUTER_PORT}", [scene.registry], flags)
    await scene.install()
    scene.other.use_mirror(scene.registry.name, f"127.0.0.1:{CLIENT_PORT}/{scene.registry.name}")
    await scene.holder.pull(scene.image.name, auth=LOGIN)
    await scene.row(None)
    scene.agents.reverse()
    await scene.assert_named("runtime_login", "registry_auth_file")

    file = lab.directory / "logins.json"
    file.write_text(json.dumps({"auths": {scene.registry.address: {"username": LOGIN[0], "password": LOGIN[1]}}}))
    await scene.set(f'registry_auth_file = "{file}"')
    await scene.other.pull(scene.image.name, via="skopeo")
    await scene.row(None)
    with scene.registry.refusing(503, {}):
        await scene.other.pull(scene.image.name, via="skopeo")


async def test_a_changed_secret_is_announced_as_unchecked_and_needs_one_pull(lab):
    scene = await Scene.of(lab)
    await scene.install()
    await scene.holder.pull(scene.image.name, auth=LOGIN)
    await scene.row(None)
    changed = LOGIN[0], "a new password"
    scene.registry.issuer.credentials = changed
    said = await scene.agents[0].command("images", "--at-risk", scene.image.name)
    assert "No agent knows if your pods have that secret" in said
    await scene.holder.pull(scene.image.name, auth=changed)
    await scene.assert_covered(changed)


async def test_a_secret_that_no_agent_has_seen_needs_one_pull(lab):
    scene = await Scene.of(lab)
    await scene.holder.pull(scene.image.name, auth=LOGIN)
    scene.settings.write_text(f'prefetch_copies = 1\nprefetch_copies_images = ["{scene.image.name}"]')
    await scene.install()
    row = await scene.assert_named("secret_unseen", "imagePullPolicy: Always")
    code, findings = await doctor(scene.holder)
    assert code == 1
    assert [each["remedy"] for each in findings["private"] if each["level"] == "warning"] == [row["remedy"]]

    await scene.holder.pull(scene.image.name, auth=LOGIN)
    await scene.assert_covered(LOGIN)


async def test_a_login_in_containerds_configuration_needs_the_agents_login(lab):
    scene = await Scene.of(lab)
    table = f'[plugins."io.containerd.grpc.v1.cri".registry.configs."{scene.registry.address}".auth]'
    for node in scene.holder, scene.other:
        with (node.directory / "config.toml").open("a") as config:
            config.write('{}\nusername = "{}"\npassword = "{}"\n'.format(table, *LOGIN))
        await node.containerd.restart()
        await node.ready()
    await scene.install()
    await scene.holder.pull(scene.image.name)
    await scene.assert_named("runtime_login", "registry_auth_file")

    file = lab.directory / "logins.json"
    file.write_text(json.dumps({"auths": {scene.registry.address: {"username": LOGIN[0], "password": LOGIN[1]}}}))
    await scene.set(f'registry_auth_file = "{file}"')
    await scene.holder.pull(scene.image.name)
    await scene.assert_covered()


async def test_a_cloud_identity_needs_the_provider_although_its_last_password_has_a_grant(lab):
    scene = await Scene.of(lab, ECR, "basic")
    await scene.install()
    await scene.holder.pull(scene.image.name, auth=LOGIN)
    await scene.assert_named("cloud_identity", "prefetch_provider")

    provider = CredentialProvider(lab.directory / "provider", {ECR: LOGIN}, "ecr-credential-provider")
    await scene.set(f'prefetch_provider = "{provider.path}"')
    await scene.assert_covered(("AWS", "a password that no agent has seen"))


async def test_a_long_lived_secret_for_a_clouds_registry_needs_only_to_be_declared(lab):
    scene = await Scene.of(lab, ECR, "basic")
    await scene.install()
    await scene.holder.pull(scene.image.name, auth=LOGIN)
    await scene.assert_named("cloud_identity", line := 'prefetch_provider_images = ["none"]')

    await scene.set(line)
    await scene.assert_covered(LOGIN)


@pytest.mark.timeout(180)
async def test_an_import_whose_registry_never_answers_needs_the_open_rule(lab):
    scene = await Scene.of(lab)
    archive = lab.directory / "app.tar"
    source = f"oci:{scene.image.layout}:team-app-1"
    target = f"oci-archive:{archive}:{scene.image.name}"
    await scene.holder.run("skopeo", "--insecure-policy", "copy", "--preserve-digests", source, target)
    await scene.holder.ctr("images", "import", str(archive))
    with scene.registry.refusing(503, {}):
        await scene.install()
        await scene.assert_named("never_answered", 'authorize = "open" in [registries."private.test"]')
        await scene.set('[registries."private.test"]\nauthorize = "open"')
        await scene.assert_covered()
