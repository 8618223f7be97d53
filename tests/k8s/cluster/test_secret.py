"""Upgrades and rollbacks by Helm leave the cluster secret alone, on a real API server."""

import asyncio
import base64
import shutil

import pytest

from tests.k8s.cluster.build import kubernetes
from tests.k8s.tools import CHART, HelmError, helm, require
from tests.lab.process import run

OLD_TEMPLATE = """
apiVersion: v1
kind: Secret
metadata: {name: skvaller, annotations: {helm.sh/resource-policy: keep}}
type: Opaque
{{- with (lookup "v1" "Secret" .Release.Namespace "skvaller" | default dict).data }}
data: {{ toJson . }}
{{- end }}
"""
"""What chart 0.1.0 did: each upgrade copied the data into the release."""
FIRST, ROTATED = b"the-first-secret\n", b"the-rotated-secret\n# a comment\n"

pytestmark = pytest.mark.timeout(3600)  # the first test may have to build Kubernetes


@pytest.fixture(scope="module")
def kubernetes_programs():
    require(etcd="apt-get install etcd-server", kubectl="apt-get install kubernetes-client")
    return kubernetes()


class Release:
    def __init__(self, plane, namespace, major):
        self.plane, self.namespace, self.major = plane, namespace, major

    async def helm(self, *words):
        where = (f"--namespace={self.namespace}", f"--kubeconfig={self.plane.kubeconfig}")
        return await asyncio.to_thread(helm, *words, *where, major=self.major)

    async def upgrade(self, chart=CHART, *flags):
        await self.helm("upgrade", "--install", "--create-namespace", "skvaller", chart, *flags)

    async def write(self, secret):
        """Replace the secret with the kubectl commands from the manual."""
        file = self.plane.directory / "secret"
        file.write_bytes(secret)
        kubectl = f"kubectl --kubeconfig={self.plane.kubeconfig} --namespace {self.namespace}"
        patch = f"{kubectl} create secret generic skvaller --from-file=secret={file} --dry-run=client --output json"
        await run("sh", "-c", f"{patch} | {kubectl} patch secret skvaller --patch-file /dev/stdin")

    async def read(self):
        return base64.b64decode((await self.plane.get("secret", "skvaller", self.namespace))["data"]["secret"])

    async def shows_secret(self):
        text = await self.helm("get", "all", "skvaller")
        return any(each[:12].decode() in text or base64.b64encode(each).decode() in text for each in (FIRST, ROTATED))


@pytest.mark.parametrize("major", [3, 4], ids=lambda major: f"helm {major}")
async def test_no_rollback_or_reinstall_changes_the_secret_and_the_release_does_not_show_it(control_plane, major):
    release = Release(control_plane, "new", major)
    await release.upgrade()
    for secret, revision in ((FIRST, "1"), (ROTATED, "2")):
        await release.write(secret)
        await release.upgrade()
        assert not await release.shows_secret()
        await release.helm("rollback", "skvaller", revision)
        assert await release.read() == secret
    await release.helm("uninstall", "skvaller", "--no-hooks")
    await release.upgrade()
    assert await release.read() == ROTATED
    assert not await release.shows_secret()


@pytest.mark.parametrize(("first", "then"), [(3, 3), (3, 4), (4, 4)], ids=lambda major: f"helm {major}")
async def test_an_upgrade_from_a_release_that_contains_the_secret_keeps_it(control_plane, tmp_path, first, then):
    old = shutil.copytree(CHART, tmp_path / "old")
    (old / "templates" / "secret.yaml").write_text(OLD_TEMPLATE)
    failing = shutil.copytree(CHART, tmp_path / "failing")
    hook = "metadata: {name: INVALID, annotations: {helm.sh/hook: post-upgrade}}"
    (failing / "templates" / "hook.yaml").write_text(f"apiVersion: v1\nkind: ConfigMap\n{hook}\n")
    release = Release(control_plane, "old", first)
    await release.upgrade(old)
    await release.write(FIRST)
    await release.upgrade(old)
    release.major = then
    await release.upgrade()
    assert await release.read() == FIRST
    await release.helm("rollback", "skvaller")
    assert await release.read() == FIRST
    with pytest.raises(HelmError, match="INVALID"):
        await release.upgrade(failing)
    for _ in range(2):
        await release.upgrade()
        assert await release.read() == FIRST
    assert not await release.shows_secret()
