"""A company's own registry or cache, with each pair of the settings that a node can have for it.

Two nodes have the chart's agent, and a third has no mirror. Each row has its own server, which issues its own tokens as
Harbor does. The last release configures the nodes first, so the rows run on upgraded files.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import combinations, cycle, product

import pytest
import trustme

from mirror.admin.doctor.facts import PROBE_REGISTRY
from tests.integration import ordinary
from tests.integration.agents import COMMAND, ROOT, ROUTER_PORT, all_joined
from tests.integration.diagnose.doctor import doctor
from tests.lab.failing_server import FailingServer
from tests.lab.hosted_registry import LOGIN, HostedRegistry
from tests.waiting import until

TABLE = [
    # server, its CA, login, and the settings that `doctor` asks for, one after the other
    ("registry", "trust store", "none", ()),
    ("cache", "trust store", "pull secret", ()),
    ("registry", "trust store", "node", ("registry_auth_file",)),
    ("cache", "beside hosts.toml", "none", ()),
    ("registry", "beside hosts.toml", "pull secret", ()),
    ("cache", "beside hosts.toml", "node", ("registry_auth_file",)),
    ("cache", "skip_verify", "none", ()),
    ("registry", "skip_verify", "pull secret", ()),
    ("registry", "skip_verify", "node", ("registry_auth_file",)),
    ("cache", "outside the pod", "none", ("ca_file",)),
    ("registry", "outside the pod", "pull secret", ("ca_file",)),
    ("cache", "outside the pod", "node", ("ca_file", "registry_auth_file")),
]
FIRST_PORT = 7000
LAYER_BYTES = 500_000
TRUST_STORE = "/run/skvaller/node-cas"


@dataclass
class Row:
    """A row's servers. The nodes pull from `server`. Behind a cache, `registry` is another one that no node may ask."""

    kind: str
    ca: str
    login: str
    remedies: tuple[str, ...]

    async def start(self, stack: AsyncExitStack, hosted: HostedRegistry, trusted: trustme.CA, port: int) -> None:
        async def serve(request, served):
            response = await (hosted.tokens if request.path == "/token" else hosted.front).handle(request, served)
            if response.status == 404 and self.kind == "cache":  # only the registries hide private images with a 404
                response = hosted._challenge(request, "insufficient_scope")
            if challenge := response.headers.get("WWW-Authenticate"):
                response.headers["WWW-Authenticate"] = challenge.replace(hosted.tokens.url, f"https://{request.host}")
            return response

        self.authority = trusted if self.ca == "trust store" else trustme.CA()
        self.registry = self.server = FailingServer(hosted.front.host, port, self.authority, serve)
        if self.kind == "cache":
            self.registry = FailingServer(hosted.front.host, port + 1, trusted, serve)
        self.name, self.host = (each.url.removeprefix("https://") for each in (self.registry, self.server))
        self.repository = f"team/app-{port}"
        if self.login != "none":
            hosted.hide(self.repository)
        for each in {self.registry, self.server}:
            stack.push_async_callback(each.stop)
            await each.start()

    def configure(self, node) -> None:
        """Write the node's own settings. A registry's CA beside hosts.toml has Talos's layout, without `[host]`."""
        directory = node.certs_d / self.name
        directory.mkdir()
        tls = "skip_verify = true\n" * (self.ca == "skip_verify")
        if place := {"beside hosts.toml": directory, "outside the pod": node.directory / "etc"}.get(self.ca):
            self.authority.cert_pem.write_to_path(place / f"{self.host}-ca.crt")
            tls = f'ca = "{place}/{self.host}-ca.crt"\n'
        rest = f'[host."{self.server.url}"]\n{tls}' if self.kind == "cache" else tls + "[host]\n" * (place != directory)
        (directory / "hosts.toml").write_text(f'server = "{self.registry.url}"\n{rest}')
        if self.login == "node":
            table = f'[plugins."io.containerd.grpc.v1.cri".registry.configs."{self.host}".auth]'
            append(node.directory / "config.toml", f'{table}\nusername = "{LOGIN[0]}"\npassword = "{LOGIN[1]}"\n')

    def apply(self, remedy: str, node) -> None:
        """Change the agent's Secret or its ConfigMaps."""
        if remedy == "ca_file":
            self.authority.cert_pem.write_to_path(file := node.directory / f"{self.host}.pem")
            append(node.directory / "skvaller.toml", f'\n[registries."{self.name}"]\nca_file = "{file}"\n')
        else:
            logins = json.loads((file := node.directory / "logins.json").read_text())
            logins["auths"][self.host] = {"username": LOGIN[0], "password": LOGIN[1]}
            file.write_text(json.dumps(logins))

    async def roll_out(self, hosted: HostedRegistry, image, plain, nodes) -> float:
        """Pull the tag everywhere, and return the copies that the nodes with the mirror took."""
        name, secret = f"{self.name}/{self.repository}", LOGIN if self.login == "pull secret" else None
        await asyncio.gather(*(node.pull(f"{name}:v1", auth=secret) for node in (plain, *nodes)))
        for node in (plain, *nodes):
            assert f"{name}@{image.root.digest}" in await node.images(), self
        assert self.registry is self.server or not self.registry.requests, self
        return hosted.copies(image) - 1


def append(file, text: str) -> None:
    file.write_text(file.read_text() + text)


def files_of(node) -> dict:
    return {each: each.is_file() and each.read_bytes() for each in node.certs_d.rglob("*")}


async def start_pod(node, seed) -> ordinary.ChartAgent:
    """Start an agent that sees the node's trust store only through the chart's mount, and nothing of its `etc`."""
    container, config = ordinary._render(ROOT, "", ("registryPullSecret=logins",))
    environment = ordinary._environment(node, f"{seed.address}:{ROUTER_PORT}", container, config)
    assert TRUST_STORE in [each["mountPath"] for each in container["volumeMounts"]]
    environment["SSL_CERT_DIR"] = environment["SSL_CERT_DIR"].replace(TRUST_STORE, node.environment["SSL_CERT_DIR"])
    environment["SKVALLER_REGISTRY_AUTH_FILE"] = str(node.directory / "logins.json")
    (node.directory / "logins.json").write_text('{"auths": {}}')
    within = ("unshare", "--mount", "sh", "-c", f'mount -t tmpfs none {node.directory}/etc && exec "$@"', "sh")
    agent = ordinary.ChartAgent(node, environment, (), ROOT, within)
    await agent.start()
    released = {"PYTHONPATH": str(ordinary.code_of(ordinary.LAST_RELEASE)), "PYTHONSAFEPATH": "1"}
    await node.run(*COMMAND, "configure", "--certs-dir", node.certs_d, environment=released)
    await agent.configure_containerd()
    return agent


async def follow_doctor(agents, remedies: list[tuple[Row, str]]) -> None:
    """Wait until `doctor` names each row's remedy on some node, and apply it on all."""
    found, asked = [], cycle(agents)

    async def is_advised() -> bool:
        found.extend((await doctor(next(asked).node))[1].get("registries", ()))
        return all(any(row.host in each["what"] and fix in each["remedy"] for each in found) for row, fix in remedies)

    await until(is_advised)
    reloads = [await agent.metric("skvaller_reloads_total") for agent in agents]
    for agent, (row, remedy) in product(agents, remedies):
        row.apply(remedy, agent.node)

    async def are_applied() -> bool:
        for agent, before in zip(agents, reloads, strict=True):
            if (
                await agent.metric("skvaller_reloads_total") == before
                or (await agent.ask("node"))["cut_off_registries"]
            ):
                return False
        return True

    if any(remedy == "ca_file" for _, remedy in remedies):  # a login needs no reload
        await until(are_applied)


@pytest.mark.both_containerds
@pytest.mark.timeout(480)
async def test_each_setup_gives_the_same_image_and_one_copy_or_a_remedy_that_does(lab) -> None:
    for first, second in combinations(list(zip(*TABLE, strict=True))[:3], 2):
        assert set(zip(first, second, strict=True)) == set(product(first, second)), "the table lacks a pair"
    rows, trusted = [Row(*each) for each in TABLE], trustme.CA()
    plain, *nodes = await lab.add_machines(3)
    async with HostedRegistry.open(lab) as hosted, AsyncExitStack() as stack:
        hosted.connection_bytes_per_s = LAYER_BYTES  # so that the pulls overlap
        for number, row in enumerate(rows):
            await row.start(stack, hosted, trusted, FIRST_PORT + 2 * number)
        (store := lab.directory / "trust-store").mkdir()
        (store / "ca-certificates.crt").write_bytes(trusted.cert_pem.bytes() + hosted.ca_file.read_bytes())
        for node in (plain, *nodes):
            node.environment["SSL_CERT_DIR"] = str(store)
            node.add_registry(PROBE_REGISTRY, hosted.url)
            (node.directory / "etc").mkdir()
            for row in rows:
                row.configure(node)
            await node.start()
        originals = files_of(nodes[0])
        agents = await asyncio.gather(*(start_pod(node, nodes[0]) for node in nodes))
        await all_joined(agents)
        building = asyncio.Lock()

        async def check(row: Row, step: int) -> None:
            async with building:
                image = await hosted.publish(f"{row.repository}:v1", [LAYER_BYTES])
            copies = await row.roll_out(hosted, image, plain, nodes)
            assert row.remedies[step:] or copies <= 1.05, row

        for step in range(3):
            await asyncio.gather(*(check(row, step) for row in rows if len(row.remedies) >= step))
            if remedies := [(row, row.remedies[step]) for row in rows if row.remedies[step:]]:
                await follow_doctor(agents, remedies)
        warnings = str([(await agent.ask("node"))["bypasses"] for agent in agents])
        assert not [row for row in rows if not row.remedies and row.host in warnings], warnings
        await agents[0].command("cleanup", "--only-hosts", "--certs-dir", nodes[0].certs_d)
        assert files_of(nodes[0]) == originals
