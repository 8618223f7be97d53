"""If a direct pull succeeds, the pull through the mirror gives the same digest: on four real runtimes, each run twice.

One machine of each pair has an agent, and the other has none. The four agents form a cluster. All runtimes reach Docker
Hub through a proxy and trust two CAs. The agents have no proxy and trust one CA, so a set-up can cut off the agents
alone. Every set-up starts after the agents have served the tag's old image.
"""

import asyncio
import ctypes
import json
import os
import re
import signal
import socket
import ssl
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path

import pytest

from mirror.pull.policy import TAG_MOMENT_S
from mirror.upstream.dns import FRESH_S
from tests.integration.agents import ROUTER_PORT, SECRET, Agent, all_met
from tests.integration.install.machines import SKVALLER
from tests.lab import Lab, Node, PullError, Registry, require
from tests.lab.booted import Booted
from tests.lab.docker import CLASSIC, CONTAINERD_STORE, HUB_NAMES, docker_host
from tests.lab.fetch_containerd import fetch
from tests.lab.process import CommandError, run
from tests.lab.registry import Login
from tests.waiting import until

APP, HIDDEN = "docker.io/library/app:latest", "docker.io/library/hidden:latest"
LOCAL, K3D, INSECURE = "localhost:5000", "registry.localhost:5000", "harbor.test"
"""Each machine has these registries itself, without TLS. The last one is at port 80."""
BLOCKED = "blocked.test"
"""A registry that nobody reaches. containerd has Docker Hub as its mirror."""
LOGIN = Login("member", "password", public=True)
RULES = '[registries."docker.io"]\ndeleted = "keep"\n'
STALL_S, STALLS = 1.4, 4
"""Together longer than a pull waits for a registry, and each too short for the watchdog."""
PROXY_PORT = 3128
AGENT = "http://127.0.0.1:29990"


class Hub:
    """A registry under Docker Hub's names with TLS, a proxy that leads only there, and plain ports on the nodes."""

    def __init__(self, lab: Lab, registry: Registry, stack: AsyncExitStack) -> None:
        self.lab, self.registry, self._stack = lab, registry, stack
        self.proxy = f"http://{lab.gateway}:{PROXY_PORT}"
        self.hosts = f"127.0.0.1 localhost\n{lab.gateway} {' '.join(HUB_NAMES)}\n"
        self.both_cas = lab.directory / "both.pem"
        self._context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self.versions = count(1)
        self._writers, self._direct, self._tasks = [], [], []

    async def start(self) -> None:
        names = ",".join(f"DNS:{name}" for name in HUB_NAMES) + f",IP:{self.lab.gateway}"
        for ca in ("usual", "other"):
            await run(
                *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
                *("-subj", f"/CN={ca}", "-addext", f"subjectAltName={names}"),
                *("-keyout", self.lab.directory / f"{ca}.key", "-out", self.lab.directory / f"{ca}.pem"),
            )
        self.both_cas.write_text(self.ca("usual").read_text() + self.ca("other").read_text())
        self.present("usual")
        self._stack.push_async_callback(self._close)
        await self._listen(self._forward, host=self.lab.gateway, port=443, ssl=self._context)
        await self._listen(self._tunnel, host=self.lab.gateway, port=PROXY_PORT)

    def ca(self, name: str) -> Path:
        return self.lab.directory / f"{name}.pem"

    def present(self, ca: str) -> None:
        self._context.load_cert_chain(self.ca(ca), self.ca(ca).with_suffix(".key"))
        self.hang_up()

    def hang_up(self) -> None:
        """End the agents' connections. The runtimes' come from the proxy."""
        while self._direct:
            self._direct.pop().transport.abort()

    async def serve_on(self, node: Node, address: str, port: int) -> None:
        setns = ctypes.CDLL(None).setns
        with Path("/proc/thread-self/ns/net").open() as own, Path("/run/netns", node.namespace).open() as its:
            assert setns(its.fileno(), 0) == 0
            try:
                listener = socket.create_server((address, port))
            finally:
                assert setns(own.fileno(), 0) == 0
        await self._listen(self._forward, sock=listener)

    async def _listen(self, handle, **place) -> None:
        self._stack.callback((await asyncio.start_server(handle, **place)).close)

    async def _tunnel(self, reader, writer) -> None:
        with suppress(OSError, EOFError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await self._forward(reader, writer, 443)

    async def _forward(self, reader, writer, port: int = 0) -> None:
        async def copy(source, target) -> None:
            with suppress(OSError, RuntimeError):  # uvloop raises the second for a closed connection
                while data := await source.read(1 << 16):
                    target.write(data)
            target.transport.abort()

        self._tasks.append(asyncio.current_task())
        self._writers.append(writer)
        if writer.get_extra_info("sslcontext") and writer.get_extra_info("peername")[0] != self.lab.gateway:
            self._direct.append(writer)
        try:
            answers, requests = await asyncio.open_connection(
                self.lab.gateway, port or int(self.registry.address.partition(":")[2])
            )
        except OSError:
            writer.transport.abort()
        else:
            await asyncio.gather(copy(reader, requests), copy(answers, writer))

    async def _close(self) -> None:
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*self._tasks)


@dataclass
class ContainerdHost:
    node: Node
    programs: Path
    environment: dict[str, str]
    login: tuple[str, str] | None = None
    agent: Agent = field(init=False)

    @classmethod
    async def start(cls, hub: Hub, node: Node, programs: Path) -> ContainerdHost:
        host = cls(node, programs, {"HTTPS_PROXY": hub.proxy, "NO_PROXY": "", "SSL_CERT_FILE": str(hub.both_cas)})
        for file in node.certs_d.glob("*/hosts.toml"):
            file.unlink()
        node.add_registry(K3D, "http://127.0.0.1:5000")
        node.add_registry(INSECURE, f"http://{node.address}")
        (node.certs_d / BLOCKED).mkdir()
        mirror = f'server = "http://127.0.0.1:1"\n[host."https://{HUB_NAMES[0]}"]\n'
        (node.certs_d / BLOCKED / "hosts.toml").write_text(mirror)
        command = [programs / "containerd", "-c", node.directory / "config.toml"]
        node.containerd = node.process("runtime", command, host.environment)
        await node.start()
        return host

    @property
    def agents_hosts_file(self) -> Path:
        return self.node.directory / "hosts"

    async def add_agent(self, hub: Hub, seeds: str) -> None:
        directory = self.node.directory
        self.agents_hosts_file.write_text(hub.hosts)
        (directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        mounts = "".join(f"mount --bind {directory}/{name} /etc/{name} && " for name in ("hosts", "resolv.conf"))
        script = f'{mounts}exec env -u HTTPS_PROXY -u https_proxy SSL_CERT_FILE={hub.ca("usual")} "$@"'
        (directory / "rules.toml").write_text(RULES)
        flags = ("--registries-dir", self.node.certs_d, "--config", directory / "rules.toml")
        within = ("unshare", "--mount", "sh", "-c", script, "sh")
        self.agent = Agent(self.node, seeds, [], flags, within=within)
        await self.agent.start()
        await self.agent.configure_containerd()

    async def agents_log(self) -> str:
        return self.agent.process.log()

    async def agents_pid(self) -> int:
        return self.agent.process.pid

    async def log_in(self) -> None:
        self.login = LOGIN.username, LOGIN.password

    async def pull(self, name: str) -> str:
        await self.node.pull(name, auth=self.login)
        return (await self._ctr("list", f'name=="{name}"')).splitlines()[-1].split()[2]

    async def push(self, name: str, target: str) -> None:
        user = ("--user", ":".join(self.login)) if self.login else ()
        await self._ctr("push", "--hosts-dir", self.node.certs_d, *user, target, name)

    async def _ctr(self, *words) -> str:
        command = (self.programs / "ctr", "--address", self.node.socket, "--namespace", "k8s.io", "images", *words)
        return await self.node.run(*command, environment=self.environment)


@dataclass
class DockerHost:
    node: Node
    machine: Booted
    agent: Agent = field(init=False)
    """Only for its metrics: systemd runs the agent."""

    @classmethod
    async def start(cls, hub: Hub, node: Node, engine, stack: AsyncExitStack) -> DockerHost:
        settings = {"insecure-registries": [INSECURE]}
        machine = await stack.enter_async_context(docker_host(node, engine, settings, hub.both_cas))
        host = cls(node, machine)
        host._set_unit("docker", f"Environment=HTTPS_PROXY={hub.proxy} NO_PROXY=.test,.localhost")
        await machine.run(f"echo {node.address} {INSECURE} >> /etc/hosts")
        await machine.run("systemctl daemon-reload && systemctl restart docker")
        return host

    @property
    def agents_hosts_file(self) -> Path:
        return self.machine.path("/etc/hosts")  # Docker leaves these names to its proxy

    async def add_agent(self, hub: Hub, seeds: str) -> None:
        self.machine.path("/etc/usual.pem").write_bytes(hub.ca("usual").read_bytes())
        trust = "Environment=SSL_CERT_FILE=/etc/usual.pem SSL_CERT_DIR=/nowhere"
        self._set_unit("skvaller", f"UnsetEnvironment=HTTPS_PROXY https_proxy\n{trust}")
        self.machine.path("/tmp/secret").write_bytes(SECRET)
        self.machine.path("/etc/skvaller").mkdir()
        self.machine.path("/etc/skvaller/skvaller.toml").write_text(RULES)
        await self.machine.run(f"{SKVALLER} install --reload-docker --secret-file /tmp/secret --seeds {seeds}")
        self.agent = Agent(self.node, seeds, [])

    async def agents_log(self) -> str:
        return await self.machine.run("journalctl --no-pager -u skvaller")

    async def agents_pid(self) -> int:
        """As seen from outside the machine."""
        sockets = await self.node.run("ss", "--listening", "--tcp", "--processes", "--no-header", "sport = 29994")
        return int(re.findall(r"pid=(\d+)", sockets)[0])

    async def log_in(self) -> None:
        await self.machine.run(f"echo {LOGIN.password} | docker login --username {LOGIN.username} --password-stdin")

    async def add_k3d_name(self) -> None:
        await self.machine.run("echo 127.0.0.1 registry.localhost >> /etc/hosts && systemctl reload docker")
        await until(lambda: not self.machine.path("/etc/docker/certs.d/_default").exists())

    async def pull(self, name: str) -> str:
        return re.findall(r"Digest: (\S+)", await self.machine.run(f"docker pull {name}"))[0]

    async def push(self, name: str, target: str) -> None:
        await self.machine.run(f"docker tag {name} {target} && docker push {target}")

    def _set_unit(self, unit: str, lines: str) -> None:
        directory = self.machine.path(f"/etc/systemd/system/{unit}.service.d")
        directory.mkdir(exist_ok=True)
        (directory / "test.conf").write_text(f"[Service]\n{lines}\n")


class Comparison:
    """Does everything on all `hosts`, and compares what comes of it."""

    def __init__(self, hub: Hub, hosts: dict[str, ContainerdHost | DockerHost]) -> None:
        self.hub, self.hosts = hub, hosts
        self.mirrored = [host for name, host in hosts.items() if name.endswith("with")]

    async def move(self, name: str) -> str:
        """Point a name's tag to a new image; returns its digest once no agent shares an earlier answer."""
        source = f"v{next(self.hub.versions)}"
        image = await self.hub.registry.publish(f"library/app:{source}", [1000])
        await self.hub.registry.push(image.layout, f"library-app-{source}", name.partition("/")[2])
        return str(image.root.digest)

    async def pull(self, name: str) -> dict[str, object]:
        """Each host's digest, or its error."""

        async def attempt(host):
            try:
                return await host.pull(name)
            except (PullError, CommandError) as error:
                return error

        results = await asyncio.gather(*map(attempt, self.hosts.values()))
        return dict(zip(self.hosts, results, strict=True))

    async def all_pull(self, name: str, digest: str) -> None:
        pulled = await self.pull(name)
        wrong = {host: each for host, each in pulled.items() if each != digest}
        logs = [(await self.hosts[host].agents_log())[-3000:] for host in wrong if host.endswith("with")]
        assert not wrong, "\n".join([name, *logs])

    async def move_and_pull(self, name: str) -> str:
        digest = await self.move(name)
        await self.all_pull(name, digest)
        return digest

    async def move_pull_and_push(self, name: str) -> None:
        await self.move_and_pull(name)
        await self.all_push(name)

    async def all_push(self, name: str) -> None:
        self.hub.registry.forget()
        for host in self.hosts.values():  # in turn: the registry may answer 500 to concurrent pushes of one manifest
            await host.push(name, f"{name}-{host.node.name}")

        def arrived() -> bool:
            tags = {each.path.rpartition("/")[2] for each in self.hub.registry.exchanges if each.status == 201}
            return all(f"{name.rpartition(':')[2]}-{host.node.name}" in tags for host in self.hosts.values())

        await until(arrived)

    async def agents_logged(self, text: str) -> list[int]:
        """How often each agent has logged a text."""
        return [(await host.agents_log()).count(text) for host in self.mirrored]

    async def agents_report(self, *, cut_off: bool, registry: str = "docker.io") -> None:
        """Wait until every agent's metric says so. A request for a tag makes the agent check."""
        for host in self.mirrored:

            async def reports(host: ContainerdHost | DockerHost = host) -> bool:
                await host.node.run("curl", "--silent", f"{AGENT}/v2/library/app/manifests/none?ns={registry}")
                return f"skvaller_registries_cut_off {int(cut_off)}" in (await host.agent.fetch("metrics") or "")

            await until(reports)

    @asynccontextmanager
    async def firewall(self, port: int, *target: str):
        rule = ("OUTPUT", "-p", "tcp", "--dport", str(port), "-j", *target)
        await asyncio.gather(*(host.node.run("iptables", "-A", *rule) for host in self.mirrored))
        yield
        await asyncio.gather(*(host.node.run("iptables", "-D", *rule) for host in self.mirrored))

    async def stall_agents(self) -> None:
        """Let the agents run for only a moment at a time."""
        pids = [await host.agents_pid() for host in self.mirrored]
        for _ in range(STALLS):
            try:
                for pid in pids:
                    os.kill(pid, signal.SIGSTOP)
                await asyncio.sleep(STALL_S)
            finally:
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
            await asyncio.sleep(0.002)

    @asynccontextmanager
    async def another_ca(self):
        self.hub.present("other")
        yield
        self.hub.present("usual")

    @asynccontextmanager
    async def status_503(self):
        with self.hub.registry.refusing(503, {}, "skvaller"):
            yield

    @asynccontextmanager
    async def no_name_server(self):
        files = {host.agents_hosts_file: host.agents_hosts_file.read_text() for host in self.mirrored}
        for file in files:
            file.write_text("127.0.0.1 localhost\n")
        await asyncio.sleep(FRESH_S)
        self.hub.hang_up()
        yield
        for file, text in files.items():
            file.write_text(text)


def app_at(registry: str) -> str:
    return APP.replace("docker.io", registry)


async def start_hosts(hub: Hub, stack: AsyncExitStack) -> dict[str, ContainerdHost | DockerHost]:
    containerd_2 = await asyncio.to_thread(fetch, "forky")
    runtimes = {
        "containerd 1.6": lambda node: ContainerdHost.start(hub, node, Path("/usr/bin")),
        "containerd 2": lambda node: ContainerdHost.start(hub, node, containerd_2),
        "Docker's classic store": lambda node: DockerHost.start(hub, node, CLASSIC, stack),
        "Docker's containerd store": lambda node: DockerHost.start(hub, node, CONTAINERD_STORE, stack),
    }
    sides = [(f"{name}, {side}", start) for name, start in runtimes.items() for side in ("with", "without")]
    nodes = await hub.lab.add_machines(len(sides))
    for node in nodes:
        await hub.serve_on(node, "127.0.0.1", 5000)
        await hub.serve_on(node, node.address, 80)
    hosts = {name: await start(node) for (name, start), node in zip(sides, nodes, strict=True)}
    for name, host in hosts.items():
        if name.endswith("with"):
            await host.add_agent(hub, f"{nodes[0].address}:{ROUTER_PORT}")
    return hosts


async def registries_are_local(both: Comparison) -> None:
    for registry, is_mirrored in ((LOCAL, False), (INSECURE, True)):
        both.hub.registry.forget()
        await both.move_and_pull(app_at(registry))
        assert any(each.client.startswith("skvaller") for each in both.hub.registry.exchanges) is is_mirrored
        await both.move_pull_and_push(app_at(registry))


async def only_the_agents_are_cut_off(both: Comparison) -> None:
    cuts = {
        "refused": both.firewall(443, "REJECT", "--reject-with", "tcp-reset"),
        "ca": both.another_ca(),
        "dns": both.no_name_server(),
        "503": both.status_503(),
        "dropped": both.firewall(443, "DROP"),
    }
    for name, cut in cuts.items():
        async with cut:
            await both.move_pull_and_push(APP)
            await both.agents_report(cut_off=True)
            if name == "refused":
                await both.move_and_pull(f"{APP}-new")  # a tag that the agents have never resolved
                await both.move_pull_and_push(f"{APP}-new")
                assert await both.agents_logged("the runtime reaches docker.io, but the agent does not") == [1] * 4
            if name == "ca":
                findings = json.loads(await both.mirrored[-1].machine.run("skvaller doctor --json || true"))
                [finding] = [each for each in findings if "The runtime reaches docker.io" in each["what"]]
                assert "ca_file" in finding["remedy"]
        await both.agents_report(cut_off=False)


async def only_the_runtimes_trust_a_mirror(both: Comparison) -> None:
    both = Comparison(both.hub, {name: host for name, host in both.hosts.items() if isinstance(host, ContainerdHost)})
    name = app_at(BLOCKED)
    await both.move_and_pull(name)
    async with both.another_ca():
        await both.move_pull_and_push(name)
    assert all(await both.agents_logged(f"cannot use the cache {HUB_NAMES[0]}"))
    await both.move_and_pull(name)


async def agents_are_slow(both: Comparison) -> None:
    async with both.firewall(ROUTER_PORT, "DROP"):  # no coordinator on another node answers
        await both.move_and_pull(APP)
    await both.all_push(APP)
    digest = await both.move(APP)
    await asyncio.gather(both.stall_agents(), both.all_pull(APP, digest))
    await both.all_push(APP)


async def a_repository_is_hidden(both: Comparison) -> None:
    await both.move_and_pull(HIDDEN)
    both.hub.registry.hide("library/hidden")
    await both.move(HIDDEN)
    pulled = await both.pull(HIDDEN)
    assert all(isinstance(each, Exception) for each in pulled.values()), pulled
    assert all(await both.agents_logged("404 for the whole repository")), "each agent considered its old image"
    await asyncio.gather(*(host.log_in() for host in both.hosts.values()))
    await both.move_pull_and_push(HIDDEN)


async def only_the_mirror_survives_an_outage(both: Comparison) -> None:
    last = await both.move_and_pull(APP)
    await asyncio.sleep(2 * TAG_MOMENT_S)
    await both.hub.registry.stop()
    pulled = await both.pull(APP)
    served = {name: digest for name, digest in pulled.items() if isinstance(digest, str)}
    assert served == {name: last for name in both.hosts if name.endswith("with")}, pulled
    await both.hub.registry.start()


@pytest.mark.timeout(900)
async def test_a_pull_gives_the_same_image_as_without_the_mirror(lab: Lab) -> None:
    require("iptables", "openssl", "ss")
    registry = await lab.add_registry("docker.io", replace(LOGIN, token_server=f"https://{lab.gateway}"))
    async with AsyncExitStack() as stack:
        hub = Hub(lab, registry, stack)
        await hub.start()
        both = Comparison(hub, await start_hosts(hub, stack))
        await all_met([host.agent for host in both.mirrored])

        await registries_are_local(both)
        await both.move_and_pull(APP)
        await asyncio.gather(*(host.add_k3d_name() for host in both.hosts.values() if isinstance(host, DockerHost)))
        await only_the_agents_are_cut_off(both)  # meanwhile, Docker's cache of /etc/hosts expires
        await both.move_and_pull(app_at(K3D))
        await both.move_pull_and_push(app_at(K3D))
        await only_the_runtimes_trust_a_mirror(both)
        await a_repository_is_hidden(both)
        await only_the_mirror_survives_an_outage(both)
        await agents_are_slow(both)  # last, because on a busy machine the watchdog may end an agent
