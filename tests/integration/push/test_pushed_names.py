"""Build, push, run, and again, with real runtimes. Meanwhile the push token stays away from registries."""

import base64
import re
import tomllib
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING

import pytest

from tests.integration.agents import CLIENT_PORT, ROUTER_PORT, Agent
from tests.integration.install.machines import SKVALLER, refused, start_containerd, works
from tests.lab import Lab, Login, PullError
from tests.lab.booted import ROOT, booted
from tests.lab.docker import CLASSIC, CONTAINERD_STORE, docker_host, docker_hub
from tests.lab.front import TokenIssuer
from tests.lab.pods import SLEEP, publish_pause
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

LOCAL = f"127.0.0.1:{CLIENT_PORT}"
APP = "skvaller.internal/app"


@pytest.fixture
def token_requests(monkeypatch):
    """The credentials in each request to a token server of the lab."""
    seen, answer = [], TokenIssuer.answer

    async def remember(issuer, request):
        login = base64.b64decode(request.headers.get("Authorization", "").removeprefix("Basic "))
        seen.append(f"{login} {dict(await request.post())} {request.query_string}")
        return await answer(issuer, request)

    monkeypatch.setattr(TokenIssuer, "answer", remember)
    return seen


@pytest.mark.both_containerds
async def test_containerd_pushes_twice_and_gets_the_second_build_and_private_images(lab: Lab, token_requests):
    registry = await lab.add_registry(login=Login("me", "secret"))
    (node,) = await lab.add_nodes(1)
    flags = ["--push", "true", "--push-dir", node.directory / "pushed"]
    agent = Agent(node, f"{node.address}:{ROUTER_PORT}", [registry], flags)
    await agent.start()
    # containerd 1.6 does not read `_default`, so each registry is named.
    names = [f"--registry={each}" for each in (registry.name, "localhost:5555", f"localhost:{CLIENT_PORT}")]
    await agent.command("configure", "--certs-dir", str(node.certs_d), *names)
    token = (await agent.command("token", "--secret-file", str(node.directory / "secret"))).strip()
    for build in ("app:first", "app:second"):
        image = await registry.publish(build, [1000])
        await node.pull(image.name, auth=("me", "secret"))
        for tag in ("dev", "latest"):
            await node.ctr(
                "images", "push", "--plain-http", "--user", f"push:{token}", f"{LOCAL}/{APP}:{tag}", image.name
            )
        for name in (f"localhost:{CLIENT_PORT}/{APP}:dev", f"localhost:5555/{APP}:latest"):
            await node.pull(name)
            assert (await node.images())[name] == (await node.images())[image.name]
    assert await agent.metric("skvaller_upstream_bytes_total") > 2 * image.size()  # containerd did not fall back
    assert not [each for each in token_requests if "skvaller-push" in each]


@pytest.mark.both_containerds
async def test_with_the_files_of_gke_and_openshift_a_pushed_name_never_reaches_the_real_registry(lab: Lab):
    real = await lab.add_registry(f"{lab.gateway}")
    (node,) = await lab.add_nodes(1)
    pushed, theirs = await real.publish("app:build", [1000]), await real.publish("app:v1", [1000])
    await node.pull(pushed.name)
    flags = ["--push", "true", "--push-dir", node.directory / "pushed", "--push-registries", real.name]
    agent = Agent(node, f"{node.address}:{ROUTER_PORT}", [], flags)
    await agent.start()
    await node.ctr("images", "export", str(node.directory / "app.tar"), pushed.name)
    secret = ("--secret-file", str(node.directory / "secret"))
    await agent.command("load", str(node.directory / "app.tar"), "--name", theirs.name, *secret)

    # What GKE writes for registryHosts, and then the command of the chart.
    (node.certs_d / real.name / "hosts.toml").write_text(f"server = '{real.url}'\n[host]\n[host.'http://{LOCAL}']\n")
    await agent.command(
        "configure", "--certs-dir", str(node.certs_d), "--only-named", f"--registry={real.name}=http://{LOCAL}"
    )
    # What OpenShift writes for the chart's mirror sets. The lab's registry has a port of its own.
    lines = ["[[registry]]", f'prefix = "{real.name}"', f'location = "{real.url.removeprefix("http://")}"']
    lines += ["insecure = true", "blocked = true"]
    for by in ("digest-only", "tag-only"):
        lines += ["[[registry.mirror]]", f'location = "{LOCAL}/{real.name}"', "insecure = true"]
        lines += [f'pull-from-mirror = "{by}"']
    node.registries_conf.write_text("\n".join(lines))

    real.forget()
    await node.pull(theirs.name)
    assert (await node.images())[theirs.name] == (await node.images())[pushed.name]
    await node.pull(theirs.name, "podman")
    await node.pull(pushed.pinned, "podman")
    # Without `_default`, the agent's port works, and nothing listens on another one.
    await node.pull(f"localhost:{CLIENT_PORT}/{theirs.name}")
    with pytest.raises(PullError, match="refused"):
        await node.pull(f"localhost:5555/{APP}:v1")
    await agent.process.stop()
    for via in ("cri", "podman"):
        with pytest.raises(PullError, match="refused"):
            await node.pull(theirs.name, via)
    assert not real.exchanges


@pytest.mark.timeout(300)
async def test_a_name_that_only_a_pattern_covers_never_reaches_the_real_registry(lab: Lab):
    real = await lab.add_registry("eu.vendor.test")
    theirs, pushed = await real.publish("app:v1", [1000]), await real.publish("app:build", [1000])
    never_pushed = await real.publish("other:v1", [1000])
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(booted(node)) for node in await lab.add_machines(2)]
        install = f"{SKVALLER} install --restart-containerd --push true --push-registries '*.vendor.test'"
        for machine in (first, second):
            await start_containerd(machine, real)
        before = await second.run("cat /etc/containerd/certs.d/*/hosts.toml")
        await first.run(install)
        second.path("/tmp/secret").write_bytes(first.path("/etc/skvaller/secret").read_bytes())
        await second.run(f"{install} --secret-file /tmp/secret --seeds {first.node.address}:{ROUTER_PORT}")
        await second.run("systemd-analyze verify /etc/systemd/system/skvaller-*")
        await first.node.pull(pushed.name)
        load = f"ctr -n k8s.io images export - {pushed.name} | skvaller load --name"
        for registry in ("us.vendor.test", real.name):  # the first creates the agents' list, and the second changes it
            await first.run(f"{load} {registry}/app:v1")
            is_only_host = f"grep '^server.*{LOCAL}' /etc/containerd/certs.d/{registry}/hosts.toml"
            await until(partial(works, second, is_only_host))
        await second.run(install)
        assert await works(second, is_only_host)

        real.forget()
        await second.node.pull(theirs.name)
        assert (await second.node.images())[theirs.name] == (await first.node.images())[pushed.name]
        with pytest.raises(PullError, match="not found"):
            await second.node.pull(never_pushed.name)
        await second.run("systemctl kill --signal KILL skvaller; systemctl stop skvaller skvaller-hosts")
        with pytest.raises(PullError, match="refused"):
            await second.node.pull(theirs.name)
        assert not real.exchanges

        await second.run("systemctl start skvaller && systemctl is-active skvaller-pushed.path && skvaller uninstall")
        assert await second.run("cat /etc/containerd/certs.d/*/hosts.toml") == before
        assert not await second.run("systemctl list-units --all --no-legend 'skvaller*'")
        await second.node.pull(never_pushed.name)


async def test_with_the_user_data_of_bottlerocket_the_fallback_of_a_pushed_name_ends_on_the_node(lab: Lab):
    comments = (ROOT / "k8s/values/bottlerocket.yaml").read_text()
    settings = tomllib.loads("\n".join(re.findall(r"^#     (.*)", comments, re.MULTILINE)))["settings"]
    [[address, names]], [mirror] = settings["network"]["hosts"], settings["container-registry"]["mirrors"]
    (node,) = await lab.add_machines(1)
    async with booted(node) as machine:
        await machine.run("mkdir -p /etc/containerd/certs.d/_default && systemctl start containerd")
        machine.path("/etc/containerd/certs.d/_default/hosts.toml").write_text(f'[host."{mirror["endpoint"][0]}"]')
        pull = f"ctr images pull --hosts-dir /etc/containerd/certs.d {APP}:dev"
        assert "lookup skvaller.internal" in await refused(machine, pull)
        await machine.run(f"echo {address} {' '.join(names)} >> /etc/hosts")
        said = await refused(machine, pull)
        assert "127.0.0.1:443: connect: connection refused" in said
        assert "lookup" not in said


@pytest.mark.timeout(600)  # the first time, Docker is fetched
@pytest.mark.parametrize("engine", [CLASSIC, CONTAINERD_STORE], ids=["classic", "containerd-store"])
async def test_docker_runs_the_second_build(lab: Lab, tmp_path: Path, token_requests, engine):
    hub = await lab.add_registry("docker.io", Login("user", "password", public=True))
    await publish_pause(hub, tmp_path)
    await hub.push(tmp_path, "pause", "library/base:v1")
    (node,) = await lab.add_machines(1)
    async with docker_hub(lab, hub) as certificate, docker_host(node, engine, trusts=certificate) as machine:
        await machine.run(f"{SKVALLER} install --push true --reload-docker")
        token = (await machine.run("skvaller token")).strip()
        await machine.run(f"docker login -u push -p {token} {LOCAL}")
        pushed = f"{LOCAL}/skvaller.internal/pushed:dev"
        for build in ("first", "second"):
            said = await machine.run(f"""set -e; exec 3>&1 >&2
                printf 'FROM base:v1\\nLABEL build={build}' | docker build --tag app:dev --tag {pushed} -
                loaded=$(docker save app:dev | skvaller load)
                docker push {pushed}
                docker rmi app:dev {pushed}
                for name in "${{loaded%@*}}" {pushed}; do
                    docker run --name run --network none --pull always --entrypoint {SLEEP} "$name" 0
                    docker inspect --format 'ran {{{{.Config.Labels.build}}}}' run >&3
                    docker rm run
                done""")
            assert [line for line in said.splitlines() if line.startswith("ran ")] == [f"ran {build}"] * 2
        assert 'reason="tls"' not in await machine.run(f"curl --silent http://{node.address}:29994/metrics")
    assert token_requests
    assert not [each for each in token_requests if "skvaller-push" in each]
