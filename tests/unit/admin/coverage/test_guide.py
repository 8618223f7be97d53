"""The guides' examples show what the outage check prints, apart from its line breaks and what `...` leaves out."""

import re

from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.p2p.cluster.keys import UseFlag
from tests.k8s.tools import ROOT
from tests.support.running_images import AMD


async def test_the_guide_shows_the_failing_check_which_passes_once_the_image_is_copied(scene, tmp_path, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setattr("mirror.admin.coverage.report.CPU_SHARE_MAX", float("inf"))
    guide = (ROOT / "docs/guides/outages.md").read_text()
    [failing] = re.findall(r"(?s)```console\n\$ skvaller images --at-risk\n(.*?)```", guide)
    shop, backup = (
        scene.build(f"registry.example.com/team/{each}", size=50_000_000) for each in ("shop:7", "backup:2")
    )
    scene.configure(prefetch_copies=2, prefetch_copies_nodes=("system-*",), prefetch_workloads_file=tmp_path / "list")
    scene.list_workloads([shop.use.image, backup.use.image])
    scene.space = dict.fromkeys(("system-1", "system-2"), 25_000_000_000)
    held = [UseFlag.COPIES.value, *shop.running()]
    scene.add("system-1", [*held, Obstacle.REFUSED.key(backup.use.image)])
    scene.add("system-2", held)
    code, out, _ = await scene.run("images", "--at-risk")
    assert code == 1
    excerpts = " ".join(failing.split()).split(" ... ")
    assert re.fullmatch(" .+ ".join(map(re.escape, excerpts)), " ".join(out.split())), out

    for name in scene.space:
        scene.add(name, [*held, backup.tag(), *backup.objects[AMD]])
    code, out, _ = await scene.run("images", "--at-risk")
    assert code == 0, out

    scene.add("system-3", [*held, *backup.objects[AMD]])
    scene.add("system-4", held)
    code, out, _ = await scene.run("images", "--at-risk")
    assert code == 0
    autoscaling = (ROOT / "docs/guides/autoscaling.md").read_text()
    [progress] = re.findall(r"(?s)```text\n( +system-3 .*?)```", autoscaling)
    assert progress in out
