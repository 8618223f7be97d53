"""Tests the lab itself, which the other integration tests depend on."""

import asyncio
import json
import signal
import sys
from pathlib import Path
from typing import get_args

import pytest

from mirror.commands.demo.image_builder import build_image
from tests.lab import Lab, Login, PullError, require
from tests.lab.fetch_containerd import TRANSFER_SERVICE_SINCE, version
from tests.lab.images import HERE
from tests.lab.network import RUNS_MAX, claim
from tests.lab.node import Client
from tests.lab.process import run
from tests.waiting import HANG_S

ALICE = Login("alice", "correct horse")


async def test_two_nodes_pull_from_the_registry_by_ctr_and_by_cri(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    image = await registry.publish("lib/app:v1", layer_bytes=[1_000, 3_000_000])
    one, two = await lab.add_nodes(2)
    await one.pull(image.name, via="ctr")
    await two.pull(image.pinned, via="cri")
    assert one.content() == two.content() == image.objects()
    assert [registry.requests_for(layer) for layer in image.layers()] == [2, 2]
    assert [registry.bytes_sent(layer) for layer in image.layers()] == [2 * size for size in image.layers().values()]
    assert image.pinned in await two.images()
    await two.remove(image.pinned)
    assert await two.images() == {}


async def test_the_lab_leaves_containerds_choice_of_the_transfer_service_alone(lab: Lab) -> None:
    if tuple(map(int, version().split(".")[:2])) < TRANSFER_SERVICE_SINCE:
        pytest.skip("this containerd's CRI does not use the transfer service")
    usual, discarding = await lab.add_machines(2)
    discarding.configure(discard_unpacked_layers=True)  # the transfer service cannot do that, on any cluster
    await asyncio.gather(usual.start(), discarding.start())
    falls_back = ["falling back to local image pull" in node.containerd.log().lower() for node in (usual, discarding)]
    assert falls_back == [False, True]
    dumped = await run("containerd", "--config", usual.directory / "config.toml", "config", "dump")
    assert "use_local_image_pull = false" in dumped


@pytest.mark.parametrize("via", get_args(Client))
@pytest.mark.parametrize("scheme", ["basic", "bearer"])
async def test_a_private_image_is_pulled_with_the_right_credentials_only(lab: Lab, via: Client, scheme: str) -> None:
    login = Login(ALICE.username, ALICE.password, "basic" if scheme == "basic" else "bearer")
    registry = await lab.add_registry("private.test", login)
    image = await registry.publish("team/app:v1")
    (node,) = await lab.add_nodes(1)
    for auth in (None, (login.username, "wrong")):
        with pytest.raises(PullError):
            await node.pull(image.name, via, auth)
    answers = [exchange.status for exchange in registry.exchanges if exchange.path.startswith("/v2/team/")]
    assert set(answers) == {401}
    await node.pull(image.name, via, (login.username, login.password))
    assert [registry.requests_for(layer) for layer in image.layers()] == [1]


async def test_an_image_of_several_architectures_is_pulled_for_this_one(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/multi:v1", architectures=["amd64", "arm64"])
    (node,) = await lab.add_nodes(1)
    await node.pull(image.name)
    assert node.content() == image.objects()
    assert len(image.objects("amd64") & image.objects("arm64")) == 1


async def test_pull_fails_while_the_registry_is_stopped_and_works_after_a_restart(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    await registry.stop()
    with pytest.raises(PullError):
        await node.pull(image.name)
    await registry.start()
    await node.pull(image.name)


@pytest.mark.parametrize("via", ["podman", "skopeo"])
async def test_podman_and_skopeo_try_the_mirror_first_and_fall_back_to_the_registry(lab: Lab, via: Client) -> None:
    registry = await lab.add_registry("registry.test")
    mirror = await lab.add_registry("mirror.test")
    mirrored = await registry.publish("lib/mirrored:v1")
    await mirror.push(mirrored.layout, "lib-mirrored-v1", "lib/mirrored:v1")
    other = await registry.publish("lib/other:v1")
    (node,) = await lab.add_nodes(1)
    node.use_mirror("registry.test", mirror.address)
    await node.pull(mirrored.name, via)
    assert registry.exchanges == []
    assert mirror.bytes_sent() > mirrored.size()
    await node.pull(other.name, via)
    assert registry.bytes_sent() > other.size()


async def test_containerd_can_be_restarted_killed_and_paused(lab: Lab) -> None:
    (node,) = await lab.add_nodes(1)
    await node.containerd.restart()
    await node.ready()
    await node.containerd.kill()
    assert not node.containerd.running
    await node.start()
    node.containerd.pause()
    with pytest.raises(TimeoutError):
        await node.ready(timeout_s=0.5)
    node.containerd.resume()
    await node.ready()


async def test_nodes_have_addresses_of_their_own_and_reach_each_other(lab: Lab) -> None:
    one, two = await lab.add_nodes(2)
    assert one.address != two.address
    assert one.address in await one.run("ip", "addr")
    listen = f"import socket; socket.create_server(({one.address!r}, 8000)).accept()[0].send(b'hello')"
    await one.process("listener", [sys.executable, "-c", listen]).start()
    connect = f"import socket; print(socket.create_connection(({one.address!r}, 8000), 5).recv(9))"
    async with asyncio.timeout(10):
        while "hello" not in await two.run(sys.executable, "-c", f"try: {connect}\nexcept OSError: pass"):
            await asyncio.sleep(0.05)


async def test_a_run_with_another_temporary_directory_leaves_a_running_lab_alone(tmp_path, monkeypatch):
    number = RUNS_MAX - 4  # if this test fails, it must not destroy the lab of another
    async with Lab.open(number) as lab:
        [node] = await lab.add_machines(1)
        monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
        with claim(number) as other:
            assert other.directory.parent == tmp_path
            assert other.gateway != lab.gateway
        assert node.address in await node.run("ip", "addr")


async def test_a_run_that_is_killed_leaves_no_process_and_the_next_one_cleans_up(lab: Lab) -> None:
    number = RUNS_MAX // 2  # other workers take the lowest free numbers, and would clean up first
    script = f"""if True:
        import asyncio, os, signal
        from tests.lab import Lab
        async def crash():
            async with Lab.open({number}) as lab:
                registry = await lab.add_registry()
                node, = await lab.add_nodes(1)
                print(node.namespace, node.containerd.pid, registry.process.pid, flush=True)
                os.kill(os.getpid(), signal.SIGKILL)
        asyncio.run(crash())
    """
    crashed = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", script), stdout=asyncio.subprocess.PIPE, cwd=Path(__file__).parents[2]
    )
    output, _ = await asyncio.wait_for(crashed.communicate(), 60)
    assert crashed.returncode == -signal.SIGKILL
    namespace, *pids = output.decode().split()
    async with asyncio.timeout(HANG_S):
        while any(is_running(int(pid)) for pid in pids):
            await asyncio.sleep(0.01)
    assert namespace in await run("ip", "netns", "list")
    async with Lab.open(number) as other:
        assert lab.gateway != other.gateway
        assert namespace not in await run("ip", "netns", "list")


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_a_missing_program_skips_a_test_but_fails_it_on_ci(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setenv("CI", "true")
    with pytest.raises(pytest.fail.Exception, match="apt-get install podman skopeo"):
        require("skopeo", "podman")
    monkeypatch.delenv("CI")
    with pytest.raises(pytest.skip.Exception, match="apt-get install podman skopeo"):
        require("skopeo", "podman")


async def test_skopeo_can_inspect_a_built_image(tmp_path: Path) -> None:
    require("skopeo")
    image = build_image(tmp_path, "v1", {HERE: [[("a", b"a" * 5000)], [("b", b"b")]]})
    inspected = json.loads(await run("skopeo", "--insecure-policy", "inspect", f"oci:{tmp_path}:v1"))
    assert inspected["Digest"] == str(image.digest)
    assert inspected["Architecture"] == HERE
    assert len(inspected["Layers"]) == 2


async def test_two_labs_live_side_by_side_and_leave_nothing_behind(lab: Lab) -> None:
    async with Lab.open() as other:
        assert lab.gateway != other.gateway
        (node,) = await other.add_nodes(1)
        listed = Path("/run/netns", node.namespace)
        assert listed.exists()
        directory = node.directory
    # No command runs here: another run could take the free names meanwhile.
    assert not listed.exists()
    assert not directory.exists()
