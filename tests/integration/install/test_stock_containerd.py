"""With a stock containerd, `skvaller configure` finds the right directory, and pulls go through the agents.

The configurations are Debian's, and the output of `containerd config default`. Only containerd's data directories and
socket are changed for the lab. Each node has its own /etc, so all paths in it are the usual ones.
"""

import re

import pytest

from tests.integration.agents import COMMAND, ROOT, ROUTER_PORT, Agent, all_met, all_see_image
from tests.lab import Lab, Node, Registry
from tests.lab.fetch_containerd import version
from tests.lab.process import run
from tests.waiting import until

MEGABYTE = 1_000_000
DEBIAN = """\
version = 2

[plugins]
  [plugins."io.containerd.grpc.v1.cri"]
    [plugins."io.containerd.grpc.v1.cri".cni]
      bin_dir = "/usr/lib/cni"
      conf_dir = "/etc/cni/net.d"
  [plugins."io.containerd.internal.v1.opt"]
    path = "/var/lib/containerd"
"""

pytestmark = [pytest.mark.timeout(300), pytest.mark.both_containerds]


def containerd() -> tuple[int, ...]:
    return tuple(map(int, version().split(".")))


class Machine:
    """A node with an /etc of its own, in a mount namespace in which its containerd and our commands run."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._upper = node.directory / "etc"
        self._upper.mkdir()
        (node.directory / "work").mkdir()
        layers = f"lowerdir=/etc,upperdir={self._upper},workdir={node.directory}/work"
        script = f"mount -t overlay overlay -o {layers} /etc && rm -rf /etc/containerd /etc/docker && touch /etc/mine"
        command = ["unshare", "--mount", "--propagation=slave", "sh", "-c", f"{script} && exec sleep infinity"]
        self._holder = node.process("mounts", command)

    async def start(self, configuration: str) -> None:
        """Start containerd with this configuration, in the place of the lab's."""
        await self.node.containerd.stop()
        await self._holder.start()

        async def mounted() -> bool:
            return (self._upper / "mine").exists()

        await until(mounted)
        text = re.sub(r"^(root|state) = .*\n", "", configuration, flags=re.MULTILINE)
        text = text.replace("/run/containerd/containerd.sock", str(self.node.socket))
        text = text.replace("/var/lib/containerd", f"{self.node.directory}/root")
        head = f'root = "{self.node.directory}/root"\nstate = "{self.node.directory}/state"\n'
        tail = "" if str(self.node.socket) in text else f'[grpc]\naddress = "{self.node.socket}"\n'
        await self.write("containerd/config.toml", head + text + tail)
        command = [*self._enter(), "containerd", "-c", "/etc/containerd/config.toml"]
        self.node.containerd = self.node.process("containerd-as-installed", command)
        await self.node.start()

    async def write(self, path: str, text: str, how: str = ">") -> None:
        """Write a file below /etc, or add to it (`>>`)."""
        source = self.node.directory / "text"
        source.write_text(text)
        script = f'mkdir -p "$(dirname "/etc/{path}")" && cat {source} {how} "/etc/{path}"'
        await run(*self._enter(), "sh", "-c", script)

    async def restart(self) -> None:
        """Let containerd read its configuration."""
        await self.node.containerd.restart()
        await self.node.ready()

    async def skvaller(self, command: str, *options: str) -> str:
        """Run one of our commands as on any machine; only containerd's socket is elsewhere."""
        socket = [f"--containerd-socket={self.node.socket}"] * (command == "configure")
        shell = " ".join(["cd /;", f"PYTHONPATH={ROOT}", *COMMAND, command, *socket, *options, "2>&1"])
        return await run(*self._enter(), "sh", "-c", shell)

    async def files(self) -> str:
        """List the files, with checksums, in the directories that our commands may write to."""
        script = "find /etc/containerd /etc/docker /etc/containers -type f -exec sha256sum {} + -o -print 2>&1 | sort"
        return await run(*self._enter(), "sh", "-c", script)

    def _enter(self) -> list[str]:
        return ["nsenter", f"--mount=/proc/{self._holder.pid}/ns/mnt", "--"]


async def start_as_installed(lab: Lab, text: str, registry: Registry) -> tuple[list[Machine], list[Agent]]:
    """Start two machines with this containerd configuration and no hosts.toml, so their agents are not used yet."""
    nodes = await lab.add_nodes(2)
    machines = [Machine(node) for node in nodes]
    for machine in machines:
        await machine.start(text)
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    agents = [Agent(node, seeds, [registry]) for node in nodes]
    for agent in agents:
        await agent.start()
    await all_met(agents)
    return machines, agents


async def test_containerd_as_it_is_installed_pulls_from_a_peer(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    text = DEBIAN if containerd() < (2, 0) else await run("containerd", "config", "default")
    machines, agents = await start_as_installed(lab, text, registry)
    before = [await machine.files() for machine in machines]
    named = f"--registry={registry.name}={registry.url}"
    for machine in machines:
        said = await machine.skvaller("configure", named)
        if containerd() < (2, 2):
            # Nothing makes it read hosts.toml files.
            assert "reads no hosts.toml" in said
            assert 'config_path = "/etc/containerd/certs.d"' in said
            assert "Restart containerd" in await machine.skvaller("configure", "--enable", named)
            await machine.restart()
    image = await registry.publish("lib/app:v1", [MEGABYTE, 5 * MEGABYTE])
    await machines[0].node.pull(image.name)
    await all_see_image(agents, image, machines[0].node.name)
    sent = registry.bytes_sent()
    await machines[1].node.pull(image.name)
    assert registry.bytes_sent() - sent < MEGABYTE / 10
    assert await agents[1].metric("skvaller_content_bytes_total", face="client", source="peer") > 6 * MEGABYTE
    for machine, old in zip(machines, before, strict=True):
        await machine.skvaller("cleanup")
        assert await machine.files() == old


@pytest.mark.parametrize("puller", ["plugin", "transfer service"])
async def test_a_registry_in_a_later_directory_is_mirrored_and_reached_without_the_agent(lab: Lab, puller: str) -> None:
    if puller == "transfer service" and containerd() < (2, 1):
        pytest.skip("this containerd pulls by its plugin alone")
    registry = await lab.add_registry("registry.test")
    modern = containerd() >= (2, 0)
    machines, agents = await start_as_installed(lab, "version = 3\n" if modern else DEBIAN, registry)
    machine, agent = machines[0], agents[0]
    hosts = f'server = "{registry.url}"\n[host."{registry.url}"]\n'
    await machine.write(f"docker/certs.d/{registry.name}/hosts.toml", hosts)
    table = f'plugins."io.containerd.{"cri.v1.images" if modern else "grpc.v1.cri"}"'
    # The transfer service cannot discard layers, so then the plugin pulls.
    discards = f"[{table}]\ndiscard_unpacked_layers = {str(puller == 'plugin').lower()}\n" if modern else ""
    config_path = "/etc/containerd/certs.d:/etc/docker/certs.d"
    more = f'{discards}[{table}.registry]\nconfig_path = "{config_path}"\n'
    await machine.write("containerd/config.toml", more, ">>")
    await machine.restart()
    before = await machine.files()

    await machine.skvaller("configure")
    image = await registry.publish("lib/app:v1", [MEGABYTE])
    await machine.node.pull(image.name)
    assert await agent.metric("skvaller_content_bytes_total", face="client") > MEGABYTE

    await agent.process.kill()
    await machine.node.pull((await registry.publish("lib/other:v1", [MEGABYTE])).name)
    await machine.skvaller("cleanup")
    assert await machine.files() == before
