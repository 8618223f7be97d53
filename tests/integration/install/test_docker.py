"""`skvaller install` on Docker hosts: real engines with either image store, each on a booted machine."""

import asyncio
import json
import shlex
from functools import partial
from typing import TYPE_CHECKING

import pytest

from tests.integration.install.docker_hosts import join, two_hosts
from tests.integration.install.machines import MEGABYTE, SKVALLER, files, refused, works
from tests.integration.security.other_user import AS_OTHER_USER
from tests.lab.docker import CLASSIC, CONTAINERD_STORE
from tests.lab.pods import SLEEP
from tests.lab.registry import Login
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab, Registry
    from tests.lab.booted import Booted

PROOF = "A test `docker pull` went through the mirror."
RUN = f"docker run --rm --network none --pull never --entrypoint {SLEEP} app:v1 0"
MIRRORS = "docker info --format '{{.RegistryConfig.Mirrors}}'"

pytestmark = pytest.mark.timeout(600)


async def prefetching_fills_docker(hub: Registry, *machines: Booted) -> None:
    image = await hub.publish("library/tool:v1", [2 * MEGABYTE])
    assert "2 of 2" in await machines[0].run("skvaller prefetch tool:v1 --wait")
    for machine in machines:
        await machine.run("docker image inspect tool:v1")
    assert sum(map(hub.bytes_sent, image.layers())) == image.size()


async def images_survive_the_registry_and_restarts(hub: Registry, first: Booted, second: Booted) -> None:
    await first.run("docker pull app:v1")
    await hub.stop()
    await until(partial(works, second, "docker pull app:v1"))
    await second.run(RUN)
    await second.run("docker rmi app:v1")
    await asyncio.gather(*(machine.run("systemctl restart skvaller") for machine in (first, second)))
    await until(partial(works, second, "docker pull app:v1"), 60)
    await second.run(RUN)
    await hub.start()


async def uninstalling_restores(machine: Booted, before: str) -> None:
    await machine.run("skvaller uninstall --reload-docker && rm -rf /var/lib/skvaller/layout")
    await machine.run("rmdir /var/lib/skvaller || true")
    assert await files(machine) == before
    assert await machine.run(MIRRORS) == "[]\n"
    await machine.run("docker pull app:v1")


async def test_hosts_with_the_classic_store_share_images_of_docker_hub(lab: Lab) -> None:
    async with two_hosts(lab, CLASSIC) as (hub, first, second):
        before = await files(first)
        settings = json.loads(first.path("/etc/docker/daemon.json").read_text())
        plan = await first.run(f"{SKVALLER} install --dry-run --reload-docker")
        assert "would be changed: /etc/docker/daemon.json" in plan
        assert await files(first) == before

        said = await refused(first, f"{SKVALLER} install")
        assert "Run `systemctl reload docker`" in said
        assert await first.run(MIRRORS) == "[]\n", "Docker is reloaded only if asked"
        merged = json.loads(first.path("/etc/docker/daemon.json").read_text())
        assert merged == settings | {"registry-mirrors": ["http://127.0.0.1:996"]}
        assert PROOF in await first.run(f"{SKVALLER} install --reload-docker")
        assert PROOF in await join(second, first, "--reload-docker")
        assert "for Docker Hub only" in await first.run("skvaller doctor")

        base = await hub.publish("library/base:v1", [MEGABYTE])
        await first.run("docker pull base:v1")
        await second.run("printf 'FROM base:v1\\nLABEL a=b' | docker build -")
        assert sum(map(hub.bytes_sent, base.layers())) == base.size()
        await prefetching_fills_docker(hub, first, second)
        await images_survive_the_registry_and_restarts(hub, first, second)

        await second.run("systemctl stop skvaller && docker rmi app:v1 && docker pull app:v1")
        listen = "python3 -c 'import socket; socket.create_server((\"127.0.0.1\", 996))'"
        assert "PermissionError" in await refused(second, f"{shlex.join(AS_OTHER_USER)} {listen}")

        await first.run("skvaller install --reload-docker --registry-ports docker.io=29996")  # as earlier releases did
        assert "Docker sends its password" in await refused(first, "skvaller doctor")
        assert PROOF in await first.run("skvaller install --reload-docker")
        assert await first.run(MIRRORS) == "[http://127.0.0.1:996/]\n"
        await uninstalling_restores(first, before)


async def test_hosts_with_the_containerd_store_share_images_of_every_registry(lab: Lab) -> None:
    plain, private = await lab.add_registry("plain.test"), await lab.add_registry("private.test", Login("me", "secret"))
    async with two_hosts(lab, CONTAINERD_STORE, **{"insecure-registries": [plain.address]}) as (hub, first, second):
        await hub.publish("library/old:v1")
        await first.run("docker pull old:v1")
        before = await files(first)
        said = await first.run(f"{SKVALLER} install")
        assert PROOF in said
        assert "daemon.json" not in said
        assert '[host."https://127.0.0.1:29990"]' in first.path("/etc/docker/certs.d/_default/hosts.toml").read_text()
        assert PROOF in await join(second, first)
        assert "The agent shares Docker's images." in await first.run("skvaller doctor")

        # A mirror in hosts.toml makes Docker ignore insecure-registries, for pushes too.
        base, name = await plain.publish("team/base:v1", [MEGABYTE]), f"{plain.address}/team/base"
        await first.run(f"docker pull {name}:v1 && docker tag {name}:v1 {name}:v2 && docker push {name}:v2")
        await second.run(f"printf 'FROM {name}:v1\\nCOPY --from={name}:v1 /layer0 /copy' | docker build -")
        assert sum(map(plain.bytes_sent, base.layers())) == base.size()

        # So must a registry that is added later, here a private one.
        secret = await private.publish("team/secret:v1")
        pull = f"docker pull {private.address}/team/secret:v1"
        url = f"http://127.0.0.1:29990/v2/team/secret/manifests/v1?ns={private.address}"
        for machine in (second, first):
            daemon_json = machine.path("/etc/docker/daemon.json")
            text = daemon_json.read_text()
            daemon_json.write_text(text.replace(f'"{plain.address}"', f'"{plain.address}", "{private.address}"'))
            await machine.run("systemctl reload docker")
            # Until the agent has read the new hosts.toml, it cannot reach this registry.
            await until(partial(works, machine, f"curl --silent --head '{url}' | grep '^HTTP/1.1 401'"), 60)
            assert not await works(machine, pull)
            await machine.run(f"echo secret | docker login -u me --password-stdin {private.address} && {pull}")
            daemon_json.write_text(text)
        copies = sum(map(private.bytes_sent, secret.layers())) / secret.size()
        assert 2 <= copies < 2.01, "Docker shows the mirror no login, so each machine downloads a private image"

        # Once its registry is open, the machines share it.
        rule = f'[registries."{private.address}"]\nauthorize = "open"\n'
        (layer,) = secret.layers()
        layer_url = url.replace("manifests/v1", f"blobs/{layer}")
        get_layer = f"curl --silent --fail --output /dev/null '{layer_url}'"
        assert not await works(second, get_layer)
        installed = []
        for machine in (first, second):
            settings = machine.path("/etc/skvaller/skvaller.toml")
            installed.append((settings, settings.read_text()))
            settings.write_text(settings.read_text() + rule)
            await until(partial(works, machine, get_layer), 60)
        private.forget()
        await second.run(f"docker rmi {private.address}/team/secret:v1 && {pull}")
        assert sum(map(private.bytes_sent, secret.layers())) < 0.01 * secret.size(), "only some refusals"
        for settings, text in installed:
            settings.write_text(text)

        await prefetching_fills_docker(hub, first, second)
        hub.forget()
        await second.run("docker pull old:v1")
        assert hub.bytes_sent() < MEGABYTE / 10, "what Docker had before the installation is shared too"
        await images_survive_the_registry_and_restarts(hub, first, second)

        await second.run("skvaller cleanup")
        assert "A test `docker pull` did not go through the mirror." in await refused(second, "skvaller doctor")
        await uninstalling_restores(first, before)
