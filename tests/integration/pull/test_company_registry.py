"""A company's own registry or cache, with each pair of the settings that a node can have for it.

Two nodes have the chart's agent, and a third has no mirror. Each row has its own server, which issues its own tokens as
Harbor does. An earlier release configures the nodes first, so the rows run on upgraded files.

One agent has push on, and the other has it off. Pods pull every row's image on both nodes. Then the row's agent makes a
request of its own: a prefetch, a restore or a report. Each login has its own password, which only one server may see.

The agents also have GKE's credential provider, which answers for every host and is meant for none of these.
"""

import asyncio
import json
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import combinations, cycle, product
from types import SimpleNamespace

import pytest
import trustme

from mirror.admin.doctor.facts import PROBE_REGISTRY
from mirror.prefetch.credentials import Login
from mirror.pull.outages import probes
from mirror.pull.outages.detection import CHECK_AFTER_S
from mirror.upstream.health import Server
from tests.integration import ordinary
from tests.integration.agents import COMMAND, ROOT, ROUTER_PORT, all_joined, all_see
from tests.integration.diagnose.doctor import doctor
from tests.integration.prefetch.progress import reasons
from tests.lab.credential_provider import CredentialProvider
from tests.lab.failing_server import FailingServer
from tests.lab.hosted_registry import LOGIN, HostedRegistry
from tests.lifecycle.versions import V0_15
from tests.waiting import until

TABLE = [
    # server, its CA, login, who pulls besides pods, push, and the settings that `doctor` asks for, one after the other
    ("registry", "trust store", "none", "restore", True, ()),
    ("cache", "trust store", "pull secret", "prefetch", True, ()),
    ("registry", "trust store", "node", "report", False, ("registry_auth_file",)),
    ("cache", "beside hosts.toml", "none", "prefetch", False, ()),
    ("registry", "beside hosts.toml", "pull secret", "restore", False, ()),
    ("cache", "beside hosts.toml", "node", "report", True, ("registry_auth_file",)),
    ("cache", "skip_verify", "none", "restore", False, ()),
    ("registry", "skip_verify", "pull secret", "report", True, ()),
    ("registry", "skip_verify", "node", "prefetch", True, ("registry_auth_file",)),
    ("cache", "outside the pod", "none", "report", False, ("ca_file",)),
    ("registry", "outside the pod", "pull secret", "prefetch", False, ("ca_file",)),
    ("cache", "outside the pod", "node", "restore", True, ("ca_file", "registry_auth_file")),
]
AUTH_FILES = ("registry_auth_file", "prefetch_auth_file")
FIRST_PORT = 7000
LAYER_BYTES = 500_000
TRUST_STORE = "/run/skvaller/node-cas"


@dataclass
class Row:
    """A row's servers. The nodes pull from `server`. Behind a cache, `registry` is another one that no node may ask."""

    kind: str
    ca: str
    login: str
    puller: str
    has_push: bool
    remedies: tuple[str, ...]
    was_slow: bool = False

    async def start(self, stack: AsyncExitStack, hosted: HostedRegistry, trusted: trustme.CA, port: int) -> None:
        async def serve(request, served):
            form, header = await request.post(), request.headers.get("Authorization", "")
            if password := Login.parse(header).password if header.startswith("Basic ") else form.get("password"):
                # Behind a cache, the check whether an image is public has the agent's login for the registry itself.
                is_own_check = request.host != self.host and password == f"registry_auth_file for {request.host}"
                self.passwords += [] if is_own_check else [password]
            if request.path == "/token":  # the registry behind all rows knows only one login
                login = Login(*LOGIN) if password and password.endswith(self.host) else Login("any", "wrong")
                headers = {"Authorization": login.header} if password else {}
                asked = SimpleNamespace(method="GET", query=form or request.query, headers=headers)
                return await hosted.tokens.handle(asked, served)
            response = await hosted.front.handle(request, served)
            if response.status == 404 and self.kind == "cache":  # only the registries hide private images with a 404
                response = hosted._challenge(request, "insufficient_scope")
            if challenge := response.headers.get("WWW-Authenticate"):
                response.headers["WWW-Authenticate"] = challenge.replace(hosted.tokens.url, f"https://{request.host}")
            return response

        self.passwords = []
        self.authority = trusted if self.ca == "trust store" else trustme.CA()
        self.registry = self.server = FailingServer(hosted.front.host, port, self.authority, serve)
        if self.kind == "cache":
            self.registry = FailingServer(hosted.front.host, port + 1, trusted, serve)
        self.name, self.host = (each.url.removeprefix("https://") for each in (self.registry, self.server))
        self.repository = f"team/app-{port}"
        self.secret = ("robot", f"pull secret for {self.host}") if self.login == "pull secret" else None
        self.earlier = f"{self.name}/{self.repository}:earlier"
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
            append(node.directory / "config.toml", f'{table}\nusername = "robot"\npassword = "node for {self.host}"\n')
        if self.secret:
            add_login(node, "prefetch_auth_file", self.host)
        # These logins are for the registry, so its cache must not see them.
        for setting in AUTH_FILES * (self.kind == "cache"):
            add_login(node, setting, self.name)

    def apply(self, remedy: str, node) -> None:
        """Change the agent's Secret or its ConfigMaps."""
        if remedy == "ca_file":
            self.authority.cert_pem.write_to_path(file := node.directory / f"{self.host}.pem")
            append(node.directory / "skvaller.toml", f'\n[registries."{self.name}"]\nca_file = "{file}"\n')
        else:
            add_login(node, remedy, self.host)

    async def roll_out(self, hosted: HostedRegistry, image, plain, nodes) -> float:
        """Pull the tag everywhere, and return the copies that the nodes with the mirror took."""
        name, began = f"{self.name}/{self.repository}", time.monotonic()
        await asyncio.gather(*(node.pull(f"{name}:v1", auth=self.secret) for node in (plain, *nodes)))
        self.was_slow |= time.monotonic() - began >= CHECK_AFTER_S[Server.REGISTRY]
        for node in (plain, *nodes):
            assert f"{name}@{image.root.digest}" in await node.images(), self
        return hosted.copies(image) - 1

    async def prepare(self, hosted: HostedRegistry, nodes) -> None:
        """Before the agents start, leave an image without its layer on the row's node, or whole on the other node."""
        self.image, node = await hosted.publish(f"{self.repository}:earlier", [1000]), nodes[self.has_push]
        if self.puller == "report":
            await nodes[not self.has_push].pull(self.earlier, auth=self.secret)
        elif self.puller == "restore":
            await node.pull(self.earlier, auth=self.secret)
            await node.ctr("content", "rm", *map(str, self.image.layers()))
            await node.collect_garbage()
            assert not self.image.layers().keys() & node.content()
        self.server.requests.clear()

    def requests_past_cache(self) -> list:
        """On a busy machine a lookup can take so long that it starts an outage probe, which may ask the registry."""
        requests = self.registry.requests if self.kind == "cache" else []
        if self.login != "none":  # after the cache's refusal, an agent asks without a login whether the image is public
            requests = [each for each in requests if not is_anonymous_check(each)]
        if self.was_slow and any(probes.PREFIX in each.path for each in requests):
            return [each for each in requests if probes.PREFIX not in each.path and not each.path.startswith("/token")]
        return requests

    def has_sent(self, digest) -> bool:
        sent = (each.path for each in self.server.requests if each.method == "GET" and each.status in {200, 307})
        return any(path.endswith(str(digest)) for path in sent)


def is_anonymous_check(request) -> bool:
    is_manifest = request.method == "HEAD" and "/manifests/sha256:" in request.path
    return (is_manifest and request.status != 200) or request.path.startswith("/token") or "/tags/list" in request.path


async def check_own_requests(rows: list[Row], agents) -> None:
    """Make each row's agent report, prefetch or restore the image that `Row.prepare` has published."""
    reported = [row for row in rows if row.puller == "report"]
    for row in reported:
        await all_see(agents, row.image.objects(), agents[not row.has_push].node.name, only=False)
        await agents[row.has_push].node.pull(row.earlier, auth=row.secret)
    for has_push, agent in enumerate(agents):
        fetched = [row for row in rows if row.has_push == has_push and row not in reported]
        printed = await agent.command(
            "prefetch", "--wait", "--nodes", agent.node.name, *(row.earlier for row in fetched)
        )
        for row in fetched:
            assert row.image.objects() <= agent.node.content(), (row, printed)
            assert row.earlier in await agent.node.images(), row
    await until(lambda: all(row.has_sent(row.image.root.digest) for row in reported))
    assert not [row for row in reported if any(map(row.has_sent, row.image.layers()))], "the other node has the layers"


async def check_expired_password(row: Row, hosted: HostedRegistry, agent) -> None:
    """Put one expired password into both files. Then prefetch eight images, and pull one with a valid secret."""
    for setting in AUTH_FILES:
        add_login(agent.node, setting, row.host, "expired")
    assert "cannot log in" in await reasons(agent, *(f"{row.name}/team/other-{number}:v1" for number in range(8)))
    await row.roll_out(hosted, await hosted.publish(f"{row.repository}:v1", [1000]), agent.node, [])
    assert row.passwords.count("expired") in {2, 3}, "the first login, its check, and perhaps the daily one for grants"


def add_login(node, setting: str, host: str, password: str = "") -> None:
    login = {"username": "robot", "password": password or f"{setting} for {host}"}
    file = node.directory / f"{setting}.json"
    auths = json.loads(file.read_text())["auths"] if file.exists() else {}
    file.write_text(json.dumps({"auths": auths | {host: login}}))


def append(file, text: str) -> None:
    file.write_text(file.read_text() + text)


def files_of(node) -> dict:
    return {each: each.is_file() and each.read_bytes() for each in node.certs_d.rglob("*")}


async def start_pod(node, seed, provider: CredentialProvider) -> ordinary.ChartAgent:
    """Start an agent that sees the node's trust store only through the chart's mount, and nothing of its `etc`."""
    container, config = ordinary._render(
        ROOT, "", ("registryPullSecret=logins", *["push.enabled=true"] * (node is not seed))
    )
    environment = ordinary._environment(node, f"{seed.address}:{ROUTER_PORT}", container, config)
    assert TRUST_STORE in [each["mountPath"] for each in container["volumeMounts"]]
    environment["SSL_CERT_DIR"] = environment["SSL_CERT_DIR"].replace(TRUST_STORE, node.environment["SSL_CERT_DIR"])
    environment |= {f"SKVALLER_{each.upper()}": str(node.directory / f"{each}.json") for each in AUTH_FILES}
    environment["SKVALLER_PREFETCH_DISK_PERCENT_MAX"] = "100"
    environment["SKVALLER_PREFETCH_PROVIDER"] = str(provider.path)
    within = ("unshare", "--mount", "sh", "-c", f'mount -t tmpfs none {node.directory}/etc && exec "$@"', "sh")
    agent = ordinary.ChartAgent(node, environment, (), ROOT, within)
    await agent.start()
    released = {"PYTHONPATH": str(ordinary.code_of(V0_15)), "PYTHONSAFEPATH": "1"}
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
    for first, second in combinations(list(zip(*TABLE, strict=True))[:5], 2):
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
        for row in rows:
            await row.prepare(hosted, nodes)
        originals = files_of(nodes[0])
        every_host = {host: ("_token", "the node's token") for row in rows for host in (row.name, row.host)}
        provider = CredentialProvider(lab.directory / "provider", every_host, "auth-provider-gcp")
        agents = await asyncio.gather(*(start_pod(node, nodes[0], provider) for node in nodes))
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
        await check_own_requests(rows, agents)
        for row in rows:
            assert not row.requests_past_cache(), row
            assert all(each.endswith(f" for {row.host}") for each in row.passwords), (row, row.passwords)
            assert bool(row.passwords) == (row.login != "none"), row
        warnings = str([(await agent.ask("node"))["bypasses"] for agent in agents])
        assert not [row for row in rows if not row.remedies and row.host in warnings], warnings
        private = next(row for row in rows if row.secret and row.kind == "registry")
        await check_expired_password(private, hosted, agents[0])
        await agents[0].command("cleanup", "--only-hosts", "--certs-dir", nodes[0].certs_d)
        assert files_of(nodes[0]) == originals
