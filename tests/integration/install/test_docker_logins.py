"""Docker and its BuildKit request tokens from the agent in plain HTTP, but send no registry's login there."""

import base64
import sys

import pytest

from tests.integration.install.machines import SKVALLER
from tests.integration.security.loopback import RECORDER
from tests.lab.docker import CONTAINERD_STORE, docker_host, docker_hub
from tests.lab.registry import Login
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

PASSWORD = "made-up-4711"


async def test_loopback_carries_no_password_while_docker_pulls_and_builds_from_private_images(lab):
    hub = await lab.add_registry("docker.io", Login("me", PASSWORD))
    private = await lab.add_registry("private.test", Login("me", PASSWORD))
    [node] = await lab.add_machines(1)
    settings = {"insecure-registries": [private.address]}
    async with docker_hub(lab, hub) as trusts, docker_host(node, CONTAINERD_STORE, settings, trusts) as machine:
        await machine.run(f"{SKVALLER} install", 300)
        recorder = node.process("recorder", [sys.executable, "-c", RECORDER])
        await recorder.start()
        await until(lambda: "listening" in recorder.log())
        for registry, host in ((hub, "docker.io"), (private, private.address)):
            await registry.publish("team/pulled:v1")
            await registry.publish("team/base:v1")
            await machine.run(f"echo {PASSWORD} | docker login -u me --password-stdin {host}")
            for command in (
                f"docker pull {host}/team/pulled:v1",
                f"printf 'FROM {host}/team/base:v1\\nLABEL a=b' | docker build -",
            ):
                before = recorder.log()
                await machine.run(command)
                await until(lambda before=before: "/-/registry-token/" in recorder.log().removeprefix(before))
        assert PASSWORD not in recorder.log()
        assert base64.b64encode(f"me:{PASSWORD}".encode()).decode() not in recorder.log()
