"""Skvaller and Spegel behind one interface, so that `tests.benchmark.versus` can give both the same work."""

from functools import partial
from pathlib import Path

from tests.integration.agents import CLIENT_PORT, start_agents
from tests.integration.ordinary import CHECKOUT, code_of
from tests.lab import Node, Process, Registry
from tests.lab.process import CommandError, run
from tests.waiting import until

START_TIMEOUT_S = 120.0


class Skvaller:
    """Agents of this checkout or of another commit, with default settings or without encryption."""

    def __init__(self, commit: str = CHECKOUT, *, is_plain: bool = False) -> None:
        self.name = "Skvaller" if commit == CHECKOUT else commit
        self._code = code_of(commit)
        self._flags = ()
        if is_plain:
            self.name = "unencrypted"
            self._flags = ("--encrypt", "false")
        scheme = "https" if commit == CHECKOUT and not is_plain else "http"  # as in the runtime's entry
        self.url = f"{scheme}://127.0.0.1:{CLIENT_PORT}"

    async def start(self, nodes: list[Node], registry: Registry) -> list[Process]:
        """Start an agent on each node, and configure containerd to use it."""
        agents = await start_agents(nodes, registry, extra=self._flags, within_s=START_TIMEOUT_S, code=self._code)
        return [agent.process for agent in agents]


class Spegel:
    """A Spegel 0.8 binary with its chart's settings. A node bootstraps from the address of one other node."""

    name = "Spegel"
    port = 5000
    url = f"http://127.0.0.1:{port}"

    def __init__(self, binary: Path) -> None:
        self._binary = binary

    async def start(self, nodes: list[Node], registry: Registry) -> list[Process]:
        """Start Spegel on each node, and configure containerd to use it."""
        mirrored = ("--mirrored-registries", f"http://{registry.name}")
        environment = {"GOMEMLIMIT": str(128 * 2**20)}  # the chart's memory limit
        processes = [node.process("spegel", (*self._command(node, nodes), *mirrored), environment) for node in nodes]
        for node, process in zip(nodes, processes, strict=True):
            await process.start()
            await run(
                *(self._binary, "configuration", "--containerd-registry-config-path", node.certs_d, *mirrored),
                *("--mirror-targets", self.url, "--prepend-existing"),
            )
        for node, process in zip(nodes, processes, strict=True):
            await until(partial(self._is_ready, node, process), START_TIMEOUT_S)
        return processes

    def _command(self, node: Node, nodes: list[Node]) -> tuple[str | Path, ...]:
        seed = next(other for other in nodes if other is not node)
        return (
            *(self._binary, "registry", "--registry-addr", f":{self.port}"),
            *("--router-addr", f"{node.address}:5001", "--data-dir", node.directory / "spegel"),
            *("--containerd-sock", node.socket, "--containerd-content-path", node.content_dir),
            *("--containerd-registry-config-path", node.certs_d),
            *("--bootstrap-kind", "dns", "--dns-bootstrap-domain", str(seed.address)),
        )

    async def _is_ready(self, node: Node, process: Process) -> bool:
        assert process.running, process.log()
        try:
            await node.run("curl", "--silent", "--fail", "--max-time", "5", f"{self.url}/readyz")
        except CommandError:
            return False
        return True
