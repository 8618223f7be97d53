"""Nodes that pull with the login of a credential provider, which then fails."""

import asyncio
import json

import pytest
from aiohttp import web

from mirror.admin.doctor.facts import PROBE_REGISTRY
from mirror.prefetch.credentials import Login
from mirror.pull.policy import TAG_MOMENT_S
from tests.integration.agents import all_see_image
from tests.integration.diagnose.doctor import doctor
from tests.integration.install.machines import SKVALLER, works
from tests.integration.ordinary import ordinary_cluster
from tests.integration.prefetch.progress import reasons
from tests.lab import PullError
from tests.lab.credential_provider import CredentialProvider
from tests.lab.docker import CLASSIC, docker_host, docker_hub
from tests.lab.hosted_registry import LOGIN
from tests.lab.process import CommandError
from tests.lab.registry import Login as RegistryLogin
from tests.support.accounts import accounts

IMAGES = ("--prefetch-provider-images", "registry.test")


def require_passwords(registry, scheme: str) -> None:
    """Make the registry ask for the password itself, as ECR does, or make its token server refuse anonymous clients."""
    serve, issue = registry.front.handle, registry.tokens.handle

    async def with_basic(request, served):
        if request.headers.get("Authorization") != Login(*LOGIN).header:
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="ecr"'})
        token = registry._registry.issuer._token([{"type": "repository", "name": "team/app", "actions": ["pull"]}])
        return await serve(request.clone(headers={**request.headers, "Authorization": f"Bearer {token}"}), served)

    async def with_login(request, served):
        has_login = request.method == "POST" or "Authorization" in request.headers
        return await issue(request, served) if has_login else web.Response(status=401)

    registry.front.handle, registry.tokens.handle = (with_basic if scheme == "Basic" else serve), with_login


@pytest.mark.both_containerds
@pytest.mark.timeout(300)
@pytest.mark.parametrize("scheme", ["Basic", pytest.param("Bearer", marks=pytest.mark.release)])
async def test_a_valid_password_gets_the_current_image_and_none_gets_the_last_known_one_at_once(lab, scheme):
    provider = CredentialProvider(lab.directory / "provider", {"registry.test": LOGIN})
    rule = 'config=registries."registry.test".refused = "keep"'
    async with ordinary_cluster(
        lab, chart_set=(rule,), disk_percent=60, extra=("--prefetch-provider", provider.path, *IMAGES)
    ) as cluster:
        registry, holder, node = cluster.registry, cluster.agents[0], cluster.nodes[1]
        require_passwords(registry, scheme)
        *held, unknown = [await registry.publish(f"team/app:v{number}", [1000]) for number in range(4)]
        assert await reasons(holder, *(each.name for each in held)) == ""
        with pytest.raises(PullError):
            await holder.node.pull(unknown.name)

        provider.fail()
        holder.node.add_registry(PROBE_REGISTRY, registry.url)
        assert "exited with status 1" in await reasons(holder, unknown.name)
        assert "exited with status 1" in str((await doctor(holder.node))[1])
        moved = await registry.publish("team/app:v0", [1000])
        for image, login in zip(held, (None, None, (LOGIN[0], "expired")), strict=True):
            await all_see_image(cluster.agents, image, holder.node.name)
            await node.pull(image.name, auth=login)
            assert image.pinned in await node.images()
        await asyncio.sleep(TAG_MOMENT_S)
        await node.pull(moved.name, auth=LOGIN)
        assert moved.pinned in await node.images()
        for secret in (LOGIN[1], Login(*LOGIN).header.split()[1]):
            assert not any(secret in each.process.log() for each in cluster.agents)


@pytest.mark.both_containerds
@pytest.mark.timeout(300)
async def test_containerd_shows_a_prefetchs_password_to_no_other_mirror_even_if_it_bypasses_the_agent(lab):
    provider = CredentialProvider(lab.directory / "provider", {"registry.test": LOGIN})
    async with (
        ordinary_cluster(
            lab, nodes=1, disk_percent=60, extra=("--prefetch-provider", provider.path, *IMAGES)
        ) as cluster,
        accounts(address=lab.gateway) as mirror,
    ):
        registry, (agent,) = cluster.registry, cluster.agents
        registry.hide("team/app")
        first, second = [await registry.publish(f"team/app:v{number}", [1000]) for number in range(2)]
        assert await reasons(agent, first.name) == ""
        assert all(each.from_agent for each in (*registry.front.requests, *registry.tokens.requests))

        hosts = agent.node.certs_d / registry.name / "hosts.toml"
        table = f'[host."{registry.url}"]'  # containerd asks only the hosts before the one that has the image
        other = f'[host."{mirror.url}"]\ncapabilities = ["pull", "resolve"]\n'
        hosts.write_text(hosts.read_text().replace(table, other + table))
        async with registry.front.failing("refused", agent_only=True):
            assert await reasons(agent, second.name) == ""
        assert second.pinned in await agent.node.images()
        assert (mirror.tokens, mirror.passwords) == ({mirror.url}, [])


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_dockers_classic_store_prefetches_a_private_image_without_showing_its_mirror_the_password(lab):
    hub = await lab.add_registry("docker.io", RegistryLogin(*LOGIN))
    image, (node,) = await hub.publish("team/app:v1", [1000]), await lab.add_machines(1)
    async with (
        docker_hub(lab, hub) as certificate,
        accounts(address=lab.gateway) as mirror,
        docker_host(node, CLASSIC, {"registry-mirrors": [mirror.url]}, certificate) as machine,
    ):
        logins = {"auths": {"docker.io": {"username": LOGIN[0], "password": LOGIN[1]}}}
        machine.path("/etc/logins.json").write_text(json.dumps(logins))
        flags = "--prefetch-auth-file /etc/logins.json --prefetch-disk-percent-max 100"
        # This Hub's token server has no TLS, so it gets a password only if the agent reaches the Hub without TLS too.
        machine.path("/etc/skvaller").mkdir()
        machine.path("/etc/skvaller/skvaller.toml").write_text(f'[registries."docker.io"]\nurl = "{hub.url}"\n')
        await machine.run(f"{SKVALLER} install --reload-docker {flags}")
        await machine.run(f"{SKVALLER} prefetch --wait {image.name} && docker image inspect {image.name}")
        assert not await works(machine, f"{SKVALLER} prefetch --wait team/app:missing")
        assert mirror.tokens, "Docker has asked its other mirror"
        assert LOGIN[1] not in mirror.passwords


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize("scheme", ["Basic", "Bearer"])
async def test_with_refused_keep_skopeo_at_a_registrys_own_port_needs_its_password_and_gets_the_new_image(lab, scheme):
    rule, port = 'config=registries."registry.test".refused = "keep"', 29980
    async with ordinary_cluster(
        lab, 1, chart_set=(rule,), extra=(f"--registry-ports=registry.test={port}",)
    ) as cluster:
        registry, (agent,) = cluster.registry, cluster.agents
        require_passwords(registry, scheme)
        old = await registry.publish("team/app:v1", [1000])
        await agent.pull(old, auth=LOGIN)
        new = await registry.publish("team/app:v1", [1000])
        await asyncio.sleep(TAG_MOMENT_S)
        inspect = "skopeo", "inspect", "--raw", "--tls-verify=false", f"docker://127.0.0.1:{port}/team/app:v1"
        with pytest.raises(CommandError, match="unauthorized"):
            await agent.node.run(*inspect, "--no-creds")
        assert str(new.manifest()) in await agent.node.run(*inspect, f"--creds={':'.join(LOGIN)}")
