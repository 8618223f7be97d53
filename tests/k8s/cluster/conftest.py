"""Fixtures for a control plane and its nodes on the lab's network, and the hook that stores the tests' durations."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.k8s.cluster.build import containerd, coredns, kubernetes
from tests.k8s.cluster.cluster import AGENT, Cluster, Start
from tests.k8s.cluster.control_plane import ControlPlane
from tests.k8s.cluster.durations import write_durations
from tests.k8s.cluster.nodes import Cgroups, publish_pause
from tests.k8s.image import build_image, export_image
from tests.k8s.tools import require
from tests.lab.cache import FetchError
from tests.lab.process import Process

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from tests.lab import Lab


@pytest.fixture(scope="session")
def kubernetes_programs() -> Iterator[Path]:
    """The directory of Kubernetes's programs. It also puts a containerd on PATH that the kubelet supports."""
    require(etcd="apt-get install etcd-server", kubectl="apt-get install kubernetes-client", go="Go, https://go.dev/dl")
    try:
        programs, runtime = kubernetes(), containerd()
    except FetchError as error:
        pytest.fail(str(error), pytrace=False)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(runtime), prepend=os.pathsep)
        yield programs


@pytest.fixture
async def control_plane(lab: Lab, kubernetes_programs: Path, tmp_path: Path) -> AsyncIterator[ControlPlane]:
    """A running API server at the address of the lab's machine."""
    async with ControlPlane(tmp_path / "control-plane", lab.gateway, kubernetes_programs) as plane:
        yield plane


@pytest.fixture(scope="session")
def agent_image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An OCI image layout with the agent's slim image, named `agent`."""
    layout = tmp_path_factory.mktemp("agent")
    export_image(layout, build_image())
    return layout


@pytest.fixture(autouse=True)
def _slow_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most polls start kubectl, which would otherwise take a core away from the cluster."""
    monkeypatch.setattr("tests.waiting.IDLE_S_MAX", 1.5)


@pytest.fixture(autouse=True)
def cgroups() -> Iterator[Cgroups]:
    """The kubelets' cgroups. As an autouse fixture it outlives `lab`, whose processes must end first."""
    cgroups = Cgroups()
    yield cgroups
    cgroups.remove()


@pytest.fixture
async def start_cluster(
    cgroups: Cgroups, lab: Lab, agent_image: Path, control_plane: ControlPlane, tmp_path: Path
) -> AsyncIterator[Start]:
    """A function that starts a cluster of ready nodes, without the chart."""
    clusters = []

    async def start(count: int, *, as_installed: bool) -> Cluster:
        registry = await lab.add_registry()
        await publish_pause(registry, tmp_path / "pause")
        await registry.push(agent_image, "agent", AGENT)
        await control_plane.start_controllers()
        cluster = Cluster(lab, control_plane, registry, cgroups, as_installed=as_installed)
        clusters.append(cluster)
        await cluster.add_nodes(count)
        return cluster

    async def keep_logs() -> None:
        """Link the agents' logs to where the lab checks them. A kubelet deletes them with their pod."""
        while True:
            with suppress(OSError):
                for log in lab.directory.glob("*/log/pods/*/agent/*.log"):
                    with suppress(OSError):
                        (log.parents[4] / f"{log.parents[1].name}-{log.name}").hardlink_to(log)
            await asyncio.sleep(1)

    keeping = asyncio.create_task(keep_logs())
    yield start
    keeping.cancel()
    for node in (node for each in clusters for node in each.nodes if node.pod_subnet):
        await node.power_off()  # the lab ends only the processes in the nodes' own network namespaces


@pytest.fixture
async def cluster(start_cluster: Start) -> Cluster:
    """Three nodes whose containerd can reach the registry."""
    return await start_cluster(3, as_installed=False)


@pytest.fixture
async def dns(control_plane: ControlPlane) -> AsyncIterator[Process]:
    """CoreDNS with its Kubernetes plugin at the lab's address. The test starts it."""
    configuration = control_plane.directory / "Corefile"
    kubeconfig = control_plane.make_kubeconfig("coredns", "system:masters")
    zone = f"kubernetes cluster.local {{\n    kubeconfig {kubeconfig}\n  }}"
    configuration.write_text(f".:53 {{\n  bind {control_plane.address}\n  errors\n  {zone}\n}}\n")
    process = Process("coredns", [coredns(), "-conf", configuration], control_plane.directory / "coredns.log")
    yield process
    await process.stop()


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Store the durations if all tests of this directory ran and passed."""
    if hasattr(session.config, "workerinput"):  # only xdist's main process sees all results
        return
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    assert terminal is not None
    whole = {Path(__file__).parent, *Path(__file__).parent.parents}
    asked = {Path(argument).resolve() for argument in session.config.args}
    passed = [report for report in terminal.stats.get("passed", []) if report.when == "call"]
    mine = [report for report in passed if report.fspath.startswith("tests/k8s/cluster/")]
    chosen = not {"deselected", "skipped"}.isdisjoint(terminal.stats) or not asked <= whole
    if exitstatus == pytest.ExitCode.OK and not chosen and len(passed) == session.testscollected:
        write_durations({report.location[2]: report.duration for report in mine})
