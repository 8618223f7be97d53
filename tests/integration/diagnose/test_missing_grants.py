"""The check, `explain` and `doctor` name each setup without outage cover, and their remedy cures it."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest

from tests.integration.agents import ROOT, ROUTER_PORT, Agent, all_agree, all_joined, all_see_image
from tests.integration.diagnose.doctor import doctor
from tests.lab import Login, PullError
from tests.lab.credential_provider import CredentialProvider
from tests.waiting import until

LOGIN = ("alice", "correct horse")
ECR = "000000000000.dkr.ecr.test-1.amazonaws.com"


class Scene:
    """The `holder` has a private image. The `other` node needs it in an outage."""

    @classmethod
    async def of(cls, lab, name="private.test", scheme="bearer"):
        self = cls()
        self.registry = await lab.add_registry(name, Login(*LOGIN, scheme=scheme))
        self.image = await self.registry.publish("team/app:1", [1000])
        self.holder, self.other = await lab.add_nodes(2)
        self.settings = lab.directory / "settings.toml"
        self.settings.write_text("")
        self.agents = [
            Agent(node, f"{self.holder.address}:{ROUTER_PORT}", (), self._flags(node))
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
