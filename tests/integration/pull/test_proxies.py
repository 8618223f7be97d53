"""An agent pulls through a real forward proxy, from a registry that accepts requests only from that proxy."""

from base64 import b64encode
from contextlib import asynccontextmanager
from urllib.parse import quote

import pytest
import trustme

from tests.integration.agents import Agent
from tests.lab import Lab, Login, Node, Registry
from tests.lab.forward_proxy import PASSWORDS, PORT, USER, forward_proxy
from tests.lab.process import Process
from tests.lab.requirements import require
from tests.support.repetitions import first_in_ci

LAYERS = [2_000, 200_000, 9_000_000]
"""One layer that stays in memory, one that is verified before its first byte is sent, and one that is streamed."""
GATE_PORT = 5100
LOGIN = Login("alice", "correct horse")

pytestmark = [
    pytest.mark.parametrize("product", first_in_ci(1, PASSWORDS)),
    pytest.mark.parametrize("scheme", ["http", "https"]),
]


@asynccontextmanager
async def gate(lab: Lab, registry: Registry, scheme: str):
    """Run an nginx in front of the registry that refuses the nodes, and redirects public blobs to another port."""
    require("nginx")
    directory, host, authority = lab.directory, lab.gateway, trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.crt")
    authority.issue_cert(host).private_key_and_cert_chain_pem.write_to_path(directory / "gate.pem")
    tls, storage = "ssl" * (scheme == "https"), f"{scheme}://{host}:{GATE_PORT + 1}"
    (directory / "gate.conf").write_text(f"""\
daemon off; master_process off; pid {directory}/gate.pid; events {{}}
http {{
  access_log off; proxy_buffering off; proxy_http_version 1.1; allow {host}; deny all;
  ssl_certificate {directory}/gate.pem; ssl_certificate_key {directory}/gate.pem;
  server {{
    listen {host}:{GATE_PORT} {tls};
    location / {{ proxy_pass {registry.url}; }}
    location ~ ^/v2/public/.*/blobs/ {{ return 307 {storage}$request_uri; }}
  }}
  server {{ listen {host}:{GATE_PORT + 1} {tls}; location / {{ proxy_pass {registry.url}; }} }}
}}
""")
    process = Process("gate", ["nginx", "-e", "stderr", "-c", directory / "gate.conf"], directory / "gate.log")
    try:
        await process.start()
        await process.listening(host, GATE_PORT)
        yield
    finally:
        await process.stop()


async def agent_behind_proxy(lab: Lab, node: Node, scheme: str, password: str) -> Agent:
    url = f"http://{USER}:{quote(password, safe='')}@{lab.gateway}:{PORT}"
    variables = (f"{scheme.upper()}_PROXY={url}", "NO_PROXY=.corp", f"SSL_CERT_FILE={lab.directory}/ca.crt")
    place = ("--registries", f"registry.test={scheme}://{lab.gateway}:{GATE_PORT}")
    agent = Agent(node, "", (), place, within=("env", *variables))
    await agent.start()
    await agent.configure_containerd()
    return agent


@pytest.mark.parametrize("login", [None, LOGIN], ids=["public", "private"])
async def test_images_come_through_the_proxy_also_after_it_restarts(
    lab: Lab, product: str, scheme: str, login: Login | None
) -> None:
    registry = await lab.add_registry(login=login)
    (node,) = await lab.add_nodes(1)
    node.add_registry(registry.name, "http://127.0.0.1:9")  # containerd has nothing to fall back to
    async with forward_proxy(product, lab.gateway) as proxy, gate(lab, registry, scheme):
        await agent_behind_proxy(lab, node, scheme, PASSWORDS[product])
        for name in ("before", "after"):
            image = await registry.publish(f"{'private' if login else 'public'}/{name}:v1", LAYERS)
            await node.pull(image.name, auth=(login.username, login.password) if login else None)
            assert node.content() >= image.objects()
            if name == "before":
                await proxy.restart()
                await proxy.listening(lab.gateway, PORT)


async def test_a_wrong_proxy_password_fails_no_pull_and_the_log_names_the_proxy_but_not_the_password(
    lab: Lab, product: str, scheme: str
) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("public/app:v1", LAYERS)
    (node,) = await lab.add_nodes(1)
    async with forward_proxy(product, lab.gateway), gate(lab, registry, scheme):
        agent = await agent_behind_proxy(lab, node, scheme, "mistyped")
        await node.pull(image.name)
    assert node.content() == image.objects()
    assert await agent.metric("skvaller_content_bytes_total", face="client", source="upstream") == 0
    log = (node.directory / "agent.log").read_text()
    if (product, scheme) != ("tinyproxy", "http"):  # its 401 is indistinguishable from the registry's
        assert f"the proxy {lab.gateway}:{PORT}" in log
    for output in (log, await agent.fetch("metrics"), await agent.command("status")):
        assert "mistyped" not in output
        assert b64encode(f"{USER}:mistyped".encode()).decode() not in output
