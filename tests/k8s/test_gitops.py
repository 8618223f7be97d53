"""The chart as GitOps tools use it: rendered and applied whole, with values from a repository."""

import asyncio
import os
import re
import signal
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from mirror.config.runtimes.containerd import ConfigureOptions, configure
from mirror.config.settings.settings import load
from tests.k8s.chart_objects import kubernetes_validate, rendered, yaml
from tests.k8s.tools import KUBE_VERSION, ROOT
from tests.waiting import until

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


@asynccontextmanager
async def cleanup_hook(certs: Path, answer_readiness, *, applied_whole: bool):
    """The hook's container on a configured node, with the environment that a kubelet would give it."""
    async with RawTestServer(answer_readiness) as agent:
        configure(ConfigureOptions(certs, f"http://127.0.0.1:{agent.port}"))
        parts = rendered(f"--set=push.enabled=true,hosts.certsDir={certs},ports.client={agent.port}")
        [container] = parts["DaemonSet", "skvaller-cleanup"]["spec"]["template"]["spec"]["containers"]
        [variable] = container["env"]
        source = variable["valueFrom"]["configMapKeyRef"]
        marker = parts["ConfigMap", source["name"]]
        assert (source["optional"], marker["metadata"]["annotations"]["helm.sh/hook"]) == (True, "test")
        environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        if applied_whole:
            environment[variable["name"]] = marker["data"][source["key"]]
        script = container["args"][0].replace("sleep 5", "sleep 0.1").replace("/var/lib/skvaller", str(certs))
        process = await asyncio.create_subprocess_exec(
            *container["command"], script, env=environment, stdout=asyncio.subprocess.PIPE, start_new_session=True
        )
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()


async def test_a_hook_that_was_applied_with_the_release_does_nothing_even_between_two_agents(tmp_path: Path) -> None:
    async def not_ready(_):
        return web.Response(status=503)

    async with cleanup_hook(tmp_path, not_ready, applied_whole=True) as hook:
        assert b"does nothing" in await hook.stdout.readline()
        assert list(tmp_path.glob("*/hosts.toml"))


async def test_after_an_uninstall_the_hook_cleans_up_once_no_agent_is_ready(tmp_path: Path) -> None:
    configured = []

    async def ready_twice(_):
        configured.append(any(tmp_path.glob("*/hosts.toml")))
        return web.Response(status=200 if len(configured) <= 2 else 503)

    (key := tmp_path / "epoch.tls").touch()
    async with cleanup_hook(tmp_path, ready_twice, applied_whole=False):
        await until(lambda: len(configured) >= 4 and not key.exists(), 60)
    assert configured[:4] == [True, True, True, False]


def test_extra_volumes_reach_both_kinds_of_agent_and_annotations_their_objects() -> None:
    parts = rendered(
        "--set=extraVolumes[0].name=keys,extraVolumes[0].secret.secretName=corp,jobs.enabled=true",
        "--set=extraVolumeMounts[0].name=keys,extraVolumeMounts[0].mountPath=/keys",
        "--set=serviceAccount.annotations.team=a,dashboards.enabled=true,dashboards.annotations.folder=b",
    )
    for part in parts.values():
        kubernetes_validate.validate(part, KUBE_VERSION.rpartition(".")[0], strict=True)
    for workload in (("DaemonSet", "skvaller"), ("Deployment", "skvaller-jobs")):
        pod = parts[workload]["spec"]["template"]["spec"]
        assert {"name": "keys", "secret": {"secretName": "corp"}} in pod["volumes"]
        assert {"name": "keys", "mountPath": "/keys"} in pod["containers"][0]["volumeMounts"]
    assert parts["ServiceAccount", "skvaller"]["metadata"]["annotations"] == {"team": "a"}
    assert parts["ConfigMap", "skvaller-dashboards"]["metadata"]["annotations"] == {"folder": "b"}


def test_the_manuals_examples_for_argo_cd_and_flux_render_the_same_release(tmp_path: Path) -> None:
    section = (ROOT / "docs" / "guides" / "platforms.md").read_text().partition("\n## GitOps\n")[2]
    argo, flux = map(yaml.safe_load, re.findall(r"```yaml(.*?)```", section, re.DOTALL))
    (tmp_path / "argo").write_text(yaml.dump(argo["source"]["helm"]["valuesObject"]))
    (tmp_path / "flux").write_text(yaml.dump(flux["values"]))
    assert rendered(f"--values={tmp_path}/argo") == rendered(f"--values={tmp_path}/flux")


def test_the_manuals_translation_of_spegels_additional_mirrors_is_accepted(tmp_path: Path) -> None:
    [values] = re.findall(r"```yaml(.*?)```", (ROOT / "docs/getting-started/spegel.md").read_text(), re.DOTALL)
    (tmp_path / "values").write_text(values)
    file = tmp_path / "skvaller.toml"
    file.write_text(rendered(f"--values={tmp_path}/values")["ConfigMap", "skvaller-config"]["data"][file.name])
    assert load({}, {}, file).registries["docker.io"].endpoints[0].url == "https://cache.example.com"
