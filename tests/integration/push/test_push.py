"""Pushed images with real clients and real containerds."""

import asyncio
import json
import random
import re
import subprocess
from pathlib import Path

import pytest

from mirror.commands.demo.image_builder import build_image
from tests.integration.agents import CLIENT_PORT, ROUTER_PORT, Agent, all_met
from tests.integration.oras import programs as oras_directory
from tests.lab import Lab, Node, PullError, require
from tests.lab.docker import CLASSIC, CONTAINERD_STORE, docker_host
from tests.lab.images import HERE
from tests.lab.process import CommandError
from tests.waiting import until

LOCAL = f"127.0.0.1:{CLIENT_PORT}"
APP = "skvaller.internal/app"
WAIT_S = 90.0
BASE = [("base", random.Random(0).randbytes(12_000_000))]


async def start(nodes: list[Node], *, containerd: bool, seed: Node | None = None) -> list[Agent]:
    agents = []
    for node in nodes:
        flags = ["--push", "true", "--push-dir", node.directory / "pushed", "--registries-dir", node.certs_d]
        flags += [] if containerd else ["--store", "oci-layout", "--layout-dir", node.directory / "layout"]
        agents.append(Agent(node, f"{(seed or nodes[0]).address}:{ROUTER_PORT}", (), flags))
    await asyncio.gather(*(agent.start() for agent in agents))
    for agent in agents if containerd else ():
        mirror = ("--certs-dir", str(agent.node.certs_d), "--registry", f"skvaller.internal=http://{LOCAL}")
        await agent.command("configure", *mirror)
    return agents


async def as_admin(agent: Agent, *words: str | Path) -> str:
    return (await agent.command(*map(str, words), "--secret-file", str(agent.node.directory / "secret"))).strip()


async def holders(agent: Agent, name: str) -> set[str]:
    view = json.loads(await agent.node.run("curl", "--silent", f"http://{LOCAL}/-/api/pushed"))
    return {holder for each in view["images"] if each["name"] == name for holder in each["holders"]}


def runnable(layout: Path, text: str) -> str:
    """An image of two layers whose /text `cat` can print. Returns its digest."""
    listing = subprocess.run(["ldd", "/bin/cat"], capture_output=True, text=True, check=True).stdout
    files = [(path.lstrip("/"), Path(path).resolve()) for path in ("/bin/cat", *re.findall(r"(/\S+) \(0x", listing))]
    return str(build_image(layout, "built", {HERE: [BASE + files, [("text", text.encode())]]}, gzip_level=0).digest)


@pytest.mark.timeout(300)
async def test_an_image_survives_its_node_and_garbage_collection_and_runs_on_a_new_node(lab: Lab, tmp_path: Path):
    nodes = await lab.add_nodes(3)
    first, second, third = agents = await start(nodes, containerd=True, seed=nodes[1])
    await all_met(agents)
    runnable(tmp_path / "v1", "one")
    await as_admin(first, "load", tmp_path / "v1", "--name", "app:dev", "--prefetch")
    for node in nodes:
        assert f"{APP}:dev" in await node.images()

    # The tag moves, and its node dies as soon as the push is confirmed.
    digest = runnable(tmp_path / "v2", "two")
    assert await as_admin(first, "load", tmp_path / "v2", "--name", "app:dev") == f"{APP}:dev@{digest}"
    await first.process.kill()
    await first.node.containerd.kill()
    for node in nodes[1:]:
        await node.remove(f"{APP}:dev")

    (new,) = await start(await lab.add_nodes(1), containerd=True, seed=nodes[1])
    await new.node.pull(f"{APP}:dev")
    run = ("run", "--rm", "--cgroup=", "--cpu-shares=0", f"{APP}:dev", new.node.namespace, "/bin/cat", "/text")
    assert await new.node.ctr(*run) == "two"

    async def repaired() -> bool:
        return await holders(second, f"{APP}:dev") == {each.node.name for each in (second, third, new)}

    await until(repaired, WAIT_S)

    # The old node returns with its copy, and containerd still has the image.
    await as_admin(second, "remove", "app:dev")
    await first.node.start()
    await first.start()
    for agent in (first, new):
        with pytest.raises(PullError, match="not found"):
            await agent.node.pull(f"{APP}:dev")


@pytest.mark.timeout(600)  # the first time, oras is fetched or built
async def test_podman_skopeo_and_oras_push_only_missing_layers_and_a_node_hands_over(lab: Lab, tmp_path: Path):
    require("podman", "skopeo")
    oras = await asyncio.to_thread(oras_directory) / "oras"
    one, *_ = agents = await start(await lab.add_machines(4), containerd=False)
    await all_met(agents)
    token = await as_admin(one, "token")
    environment = {"REGISTRY_AUTH_FILE": str(tmp_path / "auth.json"), "HOME": str(tmp_path)}

    async def skopeo(agent: Agent, *words: str | Path) -> str:
        return await agent.node.run("skopeo", "--insecure-policy", *words, environment=environment)

    async def podman(agent: Agent, *words: str | Path) -> str:
        storage = (f"--root={tmp_path}/podman", f"--runroot={agent.node.directory}/run", "--storage-driver=vfs")
        return await agent.node.run("podman", *storage, *words, environment=environment)

    copy = ("copy", "--dest-tls-verify=false")
    runnable(tmp_path / "v1", "one")
    with pytest.raises(CommandError, match="skvaller token"):
        await skopeo(one, *copy, f"oci:{tmp_path}/v1", f"docker://{LOCAL}/{APP}:v1")
    with pytest.raises(CommandError, match="invalid username/password"):
        await podman(one, "login", "--tls-verify=false", "-u", "push", "-p", "wrong", LOCAL)
    await podman(one, "login", "--tls-verify=false", "-u", "push", "-p", token, LOCAL)
    await skopeo(one, *copy, f"oci:{tmp_path}/v1", f"docker://{LOCAL}/{APP}:v1")

    # A node that has never seen the image takes the next version.
    async def has_three() -> bool:
        return all([len(await holders(each, f"{APP}:v1")) == 3 for each in agents])

    await until(has_three, WAIT_S)
    holding = await holders(one, f"{APP}:v1")
    (empty,) = (each for each in agents if each.node.name not in holding)
    runnable(tmp_path / "v2", "two")
    before = await uploaded(empty)
    await skopeo(empty, *copy, f"oci:{tmp_path}/v2", f"docker://{LOCAL}/{APP}:v2")
    assert 0 < await uploaded(empty) - before < 20_000

    async def knows_the_next_version() -> bool:
        return bool(await holders(one, f"{APP}:v2"))

    await until(knows_the_next_version, WAIT_S)
    image = (await podman(one, "pull", "--quiet", "--tls-verify=false", f"{LOCAL}/{APP}:v2")).strip()
    await podman(one, "push", "--tls-verify=false", image, f"{LOCAL}/skvaller.internal/podman:v2")
    await podman(one, "save", "--quiet", "--output", tmp_path / "old.tar", f"{LOCAL}/{APP}:v2")
    await as_admin(one, "load", tmp_path / "old.tar", "--name", "old:v2")
    for name in ("podman", "old"):
        pulled = await podman(one, "pull", "--quiet", "--tls-verify=false", f"{LOCAL}/skvaller.internal/{name}:v2")
        assert pulled.strip() == image

    (tmp_path / "sbom.json").write_text("{}")
    login = f"--plain-http -u push -p {token}"
    script = f"""cd {tmp_path}
        {oras} push {login} {LOCAL}/skvaller.internal/files:v1 sbom.json
        {oras} attach {login} --artifact-type example/sbom {LOCAL}/{APP}:v2 sbom.json
        {oras} discover --plain-http {LOCAL}/{APP}:v2 | grep example/sbom
        {oras} pull --plain-http --output pulled {LOCAL}/skvaller.internal/files:v1"""
    await one.node.run("sh", "-ec", script, environment=environment)
    assert (tmp_path / "pulled" / "sbom.json").read_text() == "{}"

    # All holders shut down at once.
    await until(has_three, WAIT_S)
    await asyncio.gather(*(each.process.stop() for each in agents if each is not empty))
    assert empty.node.name in await holders(empty, f"{APP}:v1")
    await skopeo(empty, "copy", "--src-tls-verify=false", f"docker://{LOCAL}/{APP}:v1", f"oci:{tmp_path}/again")


async def uploaded(agent: Agent) -> float:
    return await agent.metric("skvaller_push_received_bytes_total")


@pytest.mark.timeout(600)  # the first time, Docker is fetched
@pytest.mark.parametrize("engine", [CLASSIC, CONTAINERD_STORE], ids=["classic", "containerd-store"])
async def test_docker_pushes_pulls_saves_and_loads(lab: Lab, tmp_path: Path, engine):
    (node,) = await lab.add_machines(1)
    (agent,) = await start([node], containerd=False)
    token = await as_admin(agent, "token")
    runnable(tmp_path / "v1", "one")
    await as_admin(agent, "load", tmp_path / "v1", "--name", "seed:v1")
    name = f"localhost:{CLIENT_PORT}/{APP}"
    async with docker_host(node, engine) as machine:
        await agent.command("save", "seed:v1", "--output", str(machine.path("/root/seed.tar")))
        await as_admin(agent, "remove", "seed:v1")
        await machine.run(f"docker load -i /root/seed.tar && docker tag skvaller.internal/seed:v1 {name}:v1")
        await machine.run(f"! docker push {name}:v1 && ! docker login -u push -p wrong localhost:{CLIENT_PORT}")
        await machine.run(f"docker login -u push -p {token} localhost:{CLIENT_PORT} && docker push {name}:v1")

        before = await uploaded(agent)
        await machine.run(f"""set -e; cd /root; printf two > text
            docker create --name changed --network none {name}:v1 /bin/cat; docker cp text changed:/text
            docker commit changed {name}:v2; docker rm changed; docker push {name}:v2""")
        assert 0 < await uploaded(agent) - before < 20_000

        await machine.run(f"docker tag {name}:v2 saved:v2 && docker save -o /root/saved.tar saved:v2")
        await as_admin(agent, "load", machine.path("/root/saved.tar"))
        await machine.run(f"docker logout localhost:{CLIENT_PORT} && docker image prune --all --force")
        for each in (f"{name}:v2", f"localhost:{CLIENT_PORT}/skvaller.internal/saved:v2"):
            assert (await machine.run(f"docker run --rm --network none {each} /bin/cat /text 2>/dev/null")) == "two"
