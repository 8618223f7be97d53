"""Machines whose policy demands sigstore signatures. skopeo verifies them with the same library as podman and CRI-O."""

import json

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_met, all_see_image
from tests.lab.cache import cached, conda_install
from tests.lab.process import CommandError, run
from tests.lab.requirements import skip_or_fail

SKOPEO_VERSION = "1.22"
PORT = 29996
SCOPE = "*.hub.test"


@pytest.fixture(scope="module")
def skopeo():
    """conda-forge's skopeo, which is fetched once. Debian 12 builds its own without sigstore."""

    def get(work):
        return conda_install(work, f"skopeo={SKOPEO_VERSION}") or skip_or_fail("this test needs micromamba for skopeo")

    return cached(f"skopeo-{SKOPEO_VERSION}", get) / "skopeo"


async def sign(skopeo, registry, image, directory):
    """Attach a signature to an image in the registry, and return the file of a policy that demands it."""
    (passphrase := directory / "passphrase").write_text("passphrase")
    (directory / "all.yaml").write_text("default-docker:\n  use-sigstore-attachments: true\n")
    await run(skopeo, "generate-sigstore-key", f"--output-prefix={directory}/key", f"--passphrase-file={passphrase}")
    location = f"docker://{registry.push_address}/{image.name.partition('/')[2]}"
    await run(
        *(skopeo, "--insecure-policy", f"--registries.d={directory}", "copy", "--preserve-digests"),
        *(f"--sign-by-sigstore-private-key={directory}/key.private", f"--sign-passphrase-file={passphrase}"),
        *(f"--sign-identity={image.name}", "--src-tls-verify=false", "--dest-tls-verify=false", location, location),
    )
    rule = {"type": "sigstoreSigned", "keyPath": f"{directory}/key.pub"}
    policy = directory / "policy.json"
    policy.write_text(json.dumps({"default": [{"type": "reject"}], "transports": {"docker": {SCOPE: [rule]}}}))
    return policy


@pytest.mark.timeout(600)
async def test_a_wildcard_policy_accepts_only_signed_images_and_does_so_in_an_outage(lab, skopeo, tmp_path):
    registry = await lab.add_registry("eu.hub.test")
    signed, unsigned = await registry.publish("team/app:v1"), await registry.publish("team/app:unsigned")
    policy = await sign(skopeo, registry, signed, tmp_path)
    nodes, agents = await lab.add_machines(2), []
    for node, port in zip(nodes, (PORT, None), strict=True):  # the second node reaches the registry through a path
        flags = (
            "--store=oci-layout",
            f"--layout-dir={node.directory}/layout",
            f"--registry-ports={registry.name}={PORT}",
        )
        agents.append(agent := Agent(node, f"{nodes[0].address}:{ROUTER_PORT}", [registry], flags))
        (scopes := node.registries_conf.parent / "registries.d").mkdir(parents=True)
        (scopes / "signed.yaml").write_text(f"docker:\n  '{SCOPE}':\n    use-sigstore-attachments: true\n")
        node.registries_conf.write_text("")
        await agent.start()
        await agent.configure_podman(registry.name, port)
    await all_met(agents)

    async def pull(node, image):
        command = (skopeo, f"--policy={policy}", "copy", f"docker://{image.name}", f"dir:{node.directory}/pulled")
        await node.run(*command, environment={"HOME": str(node.directory / "home")})

    await pull(nodes[0], signed)
    with pytest.raises(CommandError, match="signature was required"):
        await pull(nodes[0], unsigned)
    await all_see_image(agents, signed, nodes[0].name)
    await registry.stop()
    await pull(nodes[1], signed)
