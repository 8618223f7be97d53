"""A real Docker behaves after `skvaller install` as its own settings say, and failures name their cause."""

import json
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING

import pytest

from tests.integration.install.machines import SKVALLER, refused, works
from tests.lab.docker import CONTAINERD_STORE, docker_host, docker_hub
from tests.lab.forward_proxy import PASSWORDS, PORT, USER, forward_proxy
from tests.lab.registry import Login
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab, Registry
    from tests.lab.booted import Booted

pytestmark = pytest.mark.timeout(600)
NOT_PROXIED = '.test,.invalid,.internal,.localhost,docker.io,$odd"\\'


async def pulls_follow_the_tag_and_pushes_arrive(machine: Booted, registry: Registry, name: str, tag: str) -> None:
    for _ in range(2):
        image = await registry.publish(f"team/app:{tag}")
        assert str(image.root.digest) in await machine.run(f"docker pull {name}/team/app:{tag}")
    await machine.run(f"docker tag {name}/team/app:{tag} {name}/team/copy:{tag} && docker push {name}/team/copy:{tag}")


async def test_dockers_settings_apply_and_failures_name_their_cause(lab: Lab) -> None:
    plain = await lab.add_registry("plain.test")
    hub = await lab.add_registry("docker.io", Login("user", "password", public=True))
    private = await lab.add_registry("private.test", Login("me", "secret"))
    proxy_url = f"http://{USER}:{PASSWORDS['tinyproxy']}@{lab.gateway}:{PORT}"
    settings = {
        "insecure-registries": ["corp.test", "own.test", hub.address, private.address],
        "proxies": {"http-proxy": proxy_url, "no-proxy": NOT_PROXIED},
    }
    async with AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(forward_proxy("tinyproxy", lab.gateway))
        [node] = await lab.add_machines(1)
        machine = await stack.enter_async_context(docker_host(node, CONTAINERD_STORE, settings))
        names = f"{lab.gateway} corp.test untrusted.test\\n"
        await machine.run(f"printf '{names}' >> /etc/hosts && mkdir /var/lib/kubelet && systemctl restart docker")
        said = await machine.run(f"{SKVALLER} install --push true --push-registries own.test,*.own.test")
        assert "The agent shares Docker's images." in said, "an empty directory is no kubelet"
        assert "out of date" not in said
        assert "--push true --push-registries 'own.test,*.own.test'" in said, "the command for the next machine"

        # `explain` gets an anonymous token, through Docker's proxy.
        image = await hub.publish("library/public:v1")
        assert "library/public" not in proxy.log()
        explained = await machine.run(f"skvaller explain {hub.address}/library/public:v1")
        assert "the registry resolved it just now" in explained
        assert all(str(layer) in explained for layer in image.layers())
        assert "library/public" in proxy.log()
        variables = await machine.run("cat /proc/$(systemctl show --value -p MainPID skvaller)/environ")
        assert f"no_proxy={NOT_PROXIED}" in variables.split("\0")
        assert PASSWORDS["tinyproxy"] not in await machine.run("systemctl show skvaller")

        await private.publish("team/secret:v1")
        assert "registry_auth_file" in await refused(
            machine, f"skvaller prefetch {private.address}/team/secret:v1 --wait"
        )
        assert "the name typo.test cannot be resolved" in await refused(machine, "docker pull typo.test/app")

        # An insecure registry without a port is at port 443 with any certificate (port 80: test_same_image.py).
        async with docker_hub(lab, plain):
            assert "certificate is not trusted" in await refused(machine, "docker pull untrusted.test/app")
            await pulls_follow_the_tag_and_pushes_arrive(machine, plain, "corp.test", "tls")

        await machine.run("systemctl stop docker docker.socket")
        findings = json.loads(await machine.run("skvaller doctor --json || true"))
        assert "Docker is installed, but does not run." in [each["what"] for each in findings]
        assert not [each for each in findings if each["level"] == "problem"]

        # While the agent is stopped, only the names of pushed images lead to it, and nowhere else.
        await machine.run("systemctl stop skvaller")
        await until(partial(works, machine, "systemctl is-active skvaller-hosts | grep -x inactive"))
        assert await machine.run("ls /etc/docker/certs.d") == "own.test\nskvaller.internal\n"
        await machine.run("skvaller uninstall && test ! -e /etc/skvaller && ! ls /etc/docker/certs.d/*")


@pytest.mark.release
async def test_docker_waits_for_its_new_settings_but_not_for_the_agent(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    async with docker_host(node, CONTAINERD_STORE) as machine:
        await machine.run(f"{SKVALLER} install")
        daemon_json = machine.path("/etc/docker/daemon.json")
        settings = json.loads(daemon_json.read_text())
        for verb in ("restart", "reload"):
            registry = await lab.add_registry(f"{verb}.test", Login("me", "secret"))
            await registry.publish("team/app:v1")
            daemon_json.write_text(json.dumps(settings | {"insecure-registries": [registry.address]}))
            login = f"echo secret | docker login -u me --password-stdin {registry.address}"
            await machine.run(f"systemctl {verb} docker && {login} && docker pull {registry.address}/team/app:v1")

        restart = "systemctl reset-failed && systemctl restart docker && systemctl show -P ActiveState skvaller-hosts"
        await machine.run("systemctl kill --signal STOP skvaller")
        assert await machine.run(restart) == "reloading\n", "Docker is up while the frozen agent is still being probed"
        await machine.run("systemctl kill --signal CONT skvaller && systemctl stop skvaller skvaller-hosts")
        assert await machine.run(restart) in {"inactive\n", "failed\n"}
