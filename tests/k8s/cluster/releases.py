"""Installs the chart and its job for the workloads on an API server, without waiting for pods."""

import asyncio
import sys
from typing import TYPE_CHECKING

from mirror.p2p.discovery.kubernetes import ACCOUNT, KubernetesApi
from mirror.prefetch.cover.workload_list import FILE_NAME, WorkloadList
from tests.k8s.tools import CHART, helm
from tests.lab.process import run

if TYPE_CHECKING:
    from pathlib import Path

    from tests.k8s.cluster.control_plane import ControlPlane

NAME, ON = "skvaller-workloads", "--set=prefetch.workloads=true,hosts.cleanupSeconds=0"


async def install(plane: ControlPlane, *arguments: str | Path, major: int | None = None) -> None:
    """Install or upgrade the chart, without waiting for pods. `major` is helm's version."""
    release = ("upgrade", "--install", "--reset-values", "skvaller", CHART)
    where = ("--namespace=skvaller", "--create-namespace", f"--kubeconfig={plane.kubeconfig}")
    await asyncio.to_thread(helm, *release, *where, *arguments, major=major)


async def install_job(plane, directory, major=None, *, secret=None, node=None):
    """Install the chart. Return the job's API, and a function that runs the job once with Python's given arguments.

    With the name of a `secret`, the job runs in the network of `node`, and asks its agent.
    """
    await install(plane, f"{ON},prefetch.workloadSecrets={{{secret}}}" if secret else ON, major=major)
    account = directory / "account"
    environment = await plane.service_account(account, NAME, "skvaller")
    mount = f'mount -t tmpfs none /run && mount --mkdir --bind {account} {ACCOUNT} && exec "$@"'

    async def run_job(python=("-m", "mirror")):
        command = (sys.executable, *python, "workloads", "--once", f"--name={NAME}")
        command += (f"--secret={secret}",) if secret else ()
        return await run(
            "unshare",
            "--mount",
            "sh",
            "-c",
            mount,
            "sh",
            *command,
            namespace=node and node.namespace,
            environment=environment,
            timeout_s=600,
        )

    return KubernetesApi(environment, account), run_job


async def stored(plane):
    return WorkloadList.parse((await plane.get("configmap", NAME))["data"][FILE_NAME].encode())
