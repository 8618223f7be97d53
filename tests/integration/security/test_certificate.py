"""The runtime checks the agent's certificate, and nothing that happens to that certificate costs a pull."""

import asyncio
import base64
import shlex
import shutil
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import pytest
import trustme

from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure
from mirror.core.key_pair import KeyPair
from tests.integration.agents import CLIENT_PORT, COMMAND, ROOT, Agent, shared_key
from tests.integration.ordinary import LAST_RELEASE, code_of
from tests.integration.security.loopback import RECORDER
from tests.integration.security.other_user import AS_OTHER_USER
from tests.lab.process import CommandError, run
from tests.lab.registry import Login
from tests.waiting import until

pytestmark = pytest.mark.both_containerds

PODMAN_PORT = 29996
PASSWORD = ("deploy", "made-up-4711")
HEADER = base64.b64encode(":".join(PASSWORD).encode()).decode()


class Scene:
    """One node with containerd, podman and an agent, and a registry."""

    def __init__(self, registry, node, flags) -> None:
        self.registry = registry
        self.node = node
        self._port = f"--registry-ports={registry.name}={PODMAN_PORT}"
        self.agent = Agent(node, "", [registry], [self._port, *flags])
        self.agent.key_file.unlink()
        self.code = ROOT
        self._numbers = count()

    async def run(self, *words) -> str:
        """Run a command of the agent's version, with the agent's settings, as its pod or its service does."""
        environment = {"PYTHONPATH": str(self.code), "PYTHONSAFEPATH": "1"}
        environment["SKVALLER_EPOCH_FILE"] = str(self.node.directory / "epoch")
        places = ("--certs-dir", self.node.certs_d, "--registries-conf", self.node.registries_conf)
        places += ("--containerd-config", self.node.directory / "config.toml")
        return await self.node.run(*COMMAND, *words, *places, environment=environment)

    async def configure(self) -> None:
        await self.run("configure", "--runtime=containerd", "--runtime=podman", self._port)

    async def restart(self, code: Path = ROOT) -> None:
        """Replace a killed agent, and leave the runtimes' files as they are."""
        await self.agent.process.kill()
        self.code = code
        self.agent.process = self.agent._process(code)
        await self.agent.start()

    async def pull(self, clients=("cri", "podman"), auth=None) -> list[str]:
        """Pull a new image with each client, and return the clients that got it from the agent."""
        mirrored = []
        for client in clients:
            image = await self.registry.publish(f"team/app:v{next(self._numbers)}", [1000])
            await self.node.pull(image.name, client, auth)
            if self.agent.process.running and next(iter(image.layers())).hex in str(await self.agent.ask("pulls")):
                mirrored.append(client)
        return mirrored

    def files(self) -> dict[Path, bytes]:
        roots = (self.node.certs_d, self.node.registries_conf.parent)
        return {path: path.read_bytes() if path.is_file() else b"" for root in roots for path in root.rglob("*")}

    def is_checked(self) -> bool:
        return b"BEGIN CERTIFICATE" in b"".join(self.files().values())

    @asynccontextmanager
    async def running(self, name: str, *command):
        process = self.node.process(name, command)
        before = process.log()
        await process.start()
        await until(lambda: "listening" in process.log().removeprefix(before))
        yield lambda: process.log().removeprefix(before)
        await process.stop()


def impostor(lab, port: int) -> tuple:
    """The command of an ordinary user's program, which has a certificate of the same kind as the agent's."""
    (key := lab.directory / "other.pem").write_text(shared_key())
    return *AS_OTHER_USER, sys.executable, Path(__file__).with_name("impostor.py"), str(port), key


async def start(lab, login: Login | None = None, flags=lambda _node: ()) -> Scene:
    [node] = await lab.add_nodes(1)
    scene = Scene(await lab.add_registry(f"{lab.gateway}:5000", login), node, flags(node))
    await scene.agent.start()
    return scene


async def test_a_program_on_the_port_of_a_killed_agent_gets_no_request_and_loopback_carries_no_password(lab):
    scene = await start(lab, Login(*PASSWORD, "basic"))
    for encrypt in (False, True):  # without encryption, both attacks work
        scene.node.environment["SKVALLER_ENCRYPT"] = str(encrypt)
        await scene.restart()
        await scene.configure()
        async with scene.running("recorder", sys.executable, "-c", RECORDER) as recorded:
            assert await scene.pull(["cri"], PASSWORD) == ["cri"]
            await scene.agent.probe("livez")
            await until(lambda: "GET /livez" in recorded())
            assert (HEADER not in recorded()) is encrypt
        await scene.agent.process.kill()
        async with scene.running("impostor", *impostor(lab, CLIENT_PORT)) as heard:
            await scene.configure()
            await scene.agent.command("configure", "--certs-dir", str(scene.node.certs_d))  # this one asks the port
            await scene.pull(["cri"], PASSWORD)
            assert (HEADER not in heard()) is encrypt
            assert ("/v2/" not in heard()) is encrypt


async def test_podman_sends_no_request_to_a_program_on_the_port_of_a_killed_agent(lab):
    scene = await start(lab)
    await scene.configure()
    await scene.agent.process.kill()
    async with scene.running("impostor", *impostor(lab, PODMAN_PORT)) as heard:
        await scene.pull(["podman"])
        assert "/v2/" not in heard()
        scene.node.environment["SKVALLER_ENCRYPT"] = "false"
        await scene.configure()
        await scene.pull(["podman"])
        assert "/v2/" in heard()


async def test_a_platforms_entry_works_at_the_low_port_and_at_the_usual_one_which_the_doctor_names(lab):
    scene = await start(lab, flags=lambda node: ("--low-ports=true", f"--registries-dir={node.certs_d}"))
    (file := scene.node.certs_d / scene.registry.name / "hosts.toml").parent.mkdir(exist_ok=True)
    for port in (CLIENT_PORT, 990):
        file.write_text(f'server = "{scene.registry.url}"\n[host."http://127.0.0.1:{port}"]\n')
        assert await scene.pull(["cri"]) == ["cri"]
        doctor = shlex.join(map(str, (*COMMAND, "doctor", "--certs-dir", scene.node.certs_d)))
        said = await scene.node.run("sh", "-c", f"{doctor} || true")
        assert (str(file) in said) is ("Change the entry to http://127.0.0.1:990" in said) is (port != 990), said

    await scene.agent.process.kill()
    with pytest.raises(CommandError, match="PermissionError"):
        await scene.node.run(*impostor(lab, 990))
    await scene.pull(["cri"])


async def test_containerd_finishes_a_layer_from_the_registry_if_the_agent_is_killed_inside_tls(lab):
    scene = await start(lab)
    await scene.configure()
    image = await scene.registry.publish("team/large:v1", [30_000_000])
    slow = ("dev", scene.node.link, "root", "tbf", "rate", "16mbit", "burst", "64kb", "latency", "100ms")
    await run("tc", "qdisc", "add", *slow)
    pull = asyncio.create_task(scene.node.pull(image.name))
    await until(lambda: any(each.stat().st_size > 100_000 for each in scene.node.content_dir.glob("ingest/*/data")))
    assert await scene.agent.metric("skvaller_content_bytes_total", face="client") > 100_000
    await scene.agent.process.kill()
    assert not pull.done()
    await run("tc", "qdisc", "del", "dev", scene.node.link, "root")
    await pull


async def test_a_lost_or_expired_key_and_deleted_files_cost_no_pull(lab):
    scene = await start(lab)
    key = scene.agent.key_file
    await scene.configure()
    assert key.stat().st_mode & 0o777 == 0o600
    assert b"PRIVATE KEY" not in b"".join(scene.files().values())
    assert await scene.pull() == ["cri", "podman"]

    key.unlink()
    assert await scene.pull() == ["cri", "podman"], "the running agent still has the key"
    await scene.restart()
    assert await scene.pull() == []
    await scene.run("configure")  # as the service does, which does not name podman
    assert await scene.pull() == ["cri", "podman"], "the agent takes the new key without a restart"

    expired = trustme.CA().issue_cert("127.0.0.1", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    certificate = expired.cert_chain_pems[0].bytes().decode()
    key.write_text(certificate + expired.private_key_pem.bytes().decode())
    configure(ConfigureOptions(scene.node.certs_d, certificate=certificate))
    await scene.restart()
    assert await scene.pull() == []
    await scene.configure()

    # containerd needs no file but hosts.toml, wherever that is copied.
    for path in scene.files():
        if path.is_file() and path.suffix not in {".toml", ".conf"}:
            path.unlink()
    directory = scene.node.certs_d / scene.registry.name
    shutil.copy(directory / "hosts.toml", lab.directory)
    (directory / "hosts.toml").unlink()
    (directory / "hosts.toml").symlink_to(lab.directory / "hosts.toml")
    assert await scene.pull() == ["cri"]
    await scene.configure()
    assert await scene.pull(["podman"]) == ["podman"]


async def test_a_lost_key_costs_no_pull_of_a_pushed_name_which_cannot_fall_back(lab):
    def flags(node):
        files = f"--registries-dir={node.certs_d}", f"--registries-conf={node.registries_conf}"
        return *files, "--push=true", f"--push-dir={node.directory}/pushed"

    scene = await start(lab, flags=flags)
    key = scene.agent.key_file
    configure = ("configure", f"--registry=skvaller.internal=http://127.0.0.1:{CLIENT_PORT}")
    await scene.configure()
    await scene.run(*configure)
    image = await scene.registry.publish("team/pushed:v1", [1000])
    await run("tar", "-C", image.layout, "-cf", archive := lab.directory / "image.tar", ".")
    secret = f"--secret-file={scene.node.directory}/secret"
    await scene.agent.command("load", secret, "--name=skvaller.internal/app:v1", str(archive))
    await scene.node.pull("skvaller.internal/app:v1")

    first = key.read_text()
    key.unlink()
    await scene.run(*configure)
    assert key.read_text() == first, "a new key would fail the pulls that come before their file is renewed"

    key.unlink()
    await scene.restart()
    await scene.node.pull("skvaller.internal/app:v1")
    assert await scene.pull() == ["cri", "podman"]
    assert key.read_text() != first


async def test_an_update_a_rollback_and_the_setting_cost_no_pull_and_cleanup_leaves_no_certificate(lab):
    scene = await start(lab)
    before = scene.files()
    old = await asyncio.to_thread(code_of, LAST_RELEASE)
    for code, encrypt in ((old, True), (ROOT, True), (ROOT, False), (ROOT, True), (old, True)):
        scene.node.environment |= {"SKVALLER_ENCRYPT": str(encrypt)} if code == ROOT else {}
        await scene.restart(code)
        await scene.pull()  # with the files of the agent before
        await scene.configure()
        assert await scene.pull() == ["cri", "podman"]
        if code == ROOT:
            assert scene.is_checked() is scene.agent.key_file.exists() is encrypt
        scene.node.environment.pop("SKVALLER_ENCRYPT", None)

    await scene.restart()
    await scene.configure()
    await scene.run("cleanup")
    assert scene.files() == before


async def test_pulls_succeed_while_the_certificate_comes_and_goes(lab):
    scene = await start(lab)
    await scene.configure()
    certificate = KeyPair.parse(scene.agent.key_file.read_text()).certificate
    image = await scene.registry.publish("team/app:v1", [1000])

    def come_and_go() -> None:
        for _ in range(8):
            cleanup(scene.node.certs_d)
            configure(ConfigureOptions(scene.node.certs_d, certificate=certificate))
            configure(ConfigureOptions(scene.node.certs_d, certificate=""))
            configure(ConfigureOptions(scene.node.certs_d, certificate=certificate))

    async def pull_all_the_time() -> None:
        while not changing.done():
            await scene.node.pull(image.name)

    await scene.node.pull(image.name)
    changing = asyncio.create_task(asyncio.to_thread(come_and_go))
    await asyncio.gather(changing, *(pull_all_the_time() for _ in range(4)))
