"""The doctor and its test pull on real nodes, with containerds that are misconfigured on purpose."""

import json
import os
import re
import shutil
import tomllib
from pathlib import Path
from typing import Any

import pytest

from mirror.admin.doctor.unpacking import has_igzip
from mirror.config.runtimes.containerd import ConfigureOptions, configure
from mirror.config.runtimes.containerd_config import Effective, effective, load
from mirror.config.runtimes.containerd_drop_in import disable, enable
from tests.integration.agents import COMMAND, READY_TIMEOUT_S, ROOT, ROUTER_PORT, Agent, all_met, all_see, start_agents
from tests.integration.diagnose.doctor import doctor
from tests.lab import Lab, Node
from tests.lab.fetch_containerd import version
from tests.lab.node import PullError
from tests.lab.process import CommandError, run
from tests.waiting import until

pytestmark = pytest.mark.both_containerds

OLDER = 'plugins."io.containerd.grpc.v1.cri"'
OTHER_USER = 65534
IMAGES = 'plugins."io.containerd.cri.v1.images"'


def containerd() -> tuple[int, ...]:
    """The version of the containerd that the nodes run."""
    return tuple(map(int, version().split(".")))


@pytest.fixture
async def cluster(lab: Lab) -> tuple[list[Node], list[Agent]]:
    nodes = await lab.add_nodes(2)
    agents = await start_agents(nodes, await lab.add_registry("registry.test"))
    await connected(*agents)
    return nodes, agents


async def connected(*agents: Agent) -> None:
    """Wait until the agents have reached their containerd. After its restart they may pause for seconds."""

    async def answers() -> bool:
        return all([(await agent.ask("status"))["runtime_answers"] for agent in agents])

    await until(answers, READY_TIMEOUT_S)


def levels(findings: dict[str, list[dict[str, Any]]], check: str) -> set[str]:
    return {finding["level"] for finding in findings.get(check, [])}


async def change(node: Node, old: str, new: str) -> None:
    """Change containerd's configuration, and let it read that."""
    file = node.directory / "config.toml"
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))
    await node.containerd.restart()
    await node.ready()


@pytest.mark.timeout(240)
async def test_doctor_passes_a_healthy_node_and_names_each_fault_of_containerds_configuration(
    cluster: tuple[list[Node], list[Agent]],
) -> None:
    (one, two), agents = cluster
    code, findings = await doctor(one)
    assert (code, levels(findings, "probe")) == (0, {"ok"}), findings
    assert {level for check in findings for level in levels(findings, check)} - {"hint"} == {"ok"}
    assert (await doctor(one))[0] == 0, "the test pull leaves nothing to warn about"
    assert version() in findings["runtime"][0]["what"]

    # The hosts.toml still lists the agent, but containerd does not read it.
    await change(one, f'config_path = "{one.certs_d}"', 'config_path = ""')
    code, findings = await doctor(one)
    assert (code, levels(findings, "probe"), levels(findings, "config_path")) == (2, {"problem"}, {"problem"})
    said = findings["config_path"][0]["what"]
    assert ("/etc/containerd/certs.d" if containerd() >= (2, 2) else "not set") in said
    assert findings["config_path"][0]["remedy"].startswith("Replace line") == (containerd() < (2, 2))

    # Several directories, which the transfer service treats as one path that does not exist.
    await change(one, 'config_path = ""', f'config_path = "{one.certs_d}:/nowhere"')
    code, findings = await doctor(one)
    pulls = "problem" if containerd() >= (2, 1) else "ok"
    assert (levels(findings, "probe"), levels(findings, "config_path")) == ({pulls}, {pulls}), findings

    # Keep the list of paths, and add a setting that makes the CRI plugin pull.
    await change(one, "discard_unpacked_layers = false", "discard_unpacked_layers = true")
    await connected(agents[0])
    code, findings = await doctor(one)
    assert (levels(findings, "probe"), levels(findings, "config_path")) == ({"ok"}, {"ok"}), findings
    assert (code, levels(findings, "layers")) == (1, {"warning"})

    await agents[1].process.kill()
    code, findings = await doctor(two, "--containerd-socket", str(two.socket))
    assert (code, levels(findings, "agent"), levels(findings, "probe")) == (2, {"problem"}, {"unknown"})


@pytest.mark.timeout(240)
async def test_wrong_hosts_files_ports_and_agents_are_found(cluster: tuple[list[Node], list[Agent]]) -> None:
    (one, two), agents = cluster
    default = one.certs_d / "_default" / "hosts.toml"
    right = default.read_text()

    default.write_text(right.replace("29990", "29999"))
    _, findings = await doctor(one)
    assert (levels(findings, "probe"), levels(findings, "hosts")) == ({"problem"}, {"problem", "ok"})
    default.write_text(f'[host."https://127.0.0.1:9"]\n{right}')
    code, findings = await doctor(one)
    assert (code, levels(findings, "hosts")) == (1, {"warning", "ok"}), findings
    default.write_text(right)
    own = one.certs_d / "registry.test" / "hosts.toml"
    own.write_text(re.sub(r"# >>> .*# <<< skvaller <<<\n", "", own.read_text(), flags=re.DOTALL))
    code, findings = await doctor(one)
    assert (code, levels(findings, "hosts")) == (1, {"warning", "ok"})

    await two.run("iptables", "-A", "INPUT", "-p", "tcp", "--dport", "29991", "-j", "DROP")
    _, findings = await doctor(one)
    assert levels(findings, "ports") == {"warning"}
    assert "29991 (no answer" in findings["ports"][0]["what"]

    await agents[0].process.stop()
    (one.directory / "secret").write_bytes(bytes(range(100, 148)))
    await agents[0].start()
    code, findings = await doctor(one)
    assert (code, levels(findings, "cluster")) == (2, {"problem"})
    [alone] = findings["cluster"]  # with the agent's own diagnosis, once it has one
    assert "secret" in alone["what"] + alone["remedy"]
    _, findings = await doctor(two)
    assert levels(findings, "secret") == {"warning"}


async def test_an_agent_without_permission_for_the_socket_and_without_a_zone_is_reported(lab: Lab) -> None:
    one, two = await lab.add_nodes(2)
    agents = await start_agents([one, two], await lab.add_registry("registry.test"))
    await connected(agents[0])
    _, findings = await doctor(one)
    assert (levels(findings, "runtime"), levels(findings, "zone")) == ({"ok"}, set())

    await agents[0].process.stop()
    os.chown(one.socket, OTHER_USER, OTHER_USER)
    one.socket.chmod(0o600)
    flags = {
        "name": one.name,
        "address": one.address,
        "secret-file": one.directory / "secret",
        "seeds": f"{two.address}:{ROUTER_PORT}",
        "store": "containerd",
        "containerd-socket": one.socket,
    }
    # Without these capabilities, root is an ordinary user.
    rightless = ("setpriv", "--bounding-set=-dac_override,-dac_read_search", "--")
    command = [*rightless, *COMMAND, "serve", *(f"--{name}={value}" for name, value in flags.items())]
    agents[0].process = one.process("agent without rights", command, {"PYTHONPATH": str(ROOT)})
    await agents[0].start()
    await all_met(agents)  # A node alone cannot know that others have zones.
    code, findings = await doctor(one)
    assert (code, levels(findings, "runtime"), levels(findings, "zone")) == (2, {"ok", "problem"}, {"warning"})
    [said] = [finding for finding in findings["runtime"] if finding["level"] == "problem"]
    assert f"cannot speak to containerd at {one.socket}" in said["what"]
    assert "SKVALLER_ZONE" in findings["zone"][0]["remedy"]
    assert "ermission denied" in agents[0].process.log()


async def test_a_refused_settings_file_is_reported_while_the_agent_runs_and_after_it_stopped(
    lab: Lab, tmp_path: Path
) -> None:
    file = tmp_path / "skvaller.toml"
    file.touch()
    (node,) = await lab.add_nodes(1)
    (agent,) = await start_agents([node], await lab.add_registry("registry.test"), extra=("--config", str(file)))
    file.write_text('[registries."registry.corp"]\nauthorise = "upstream"\n')

    async def reported() -> bool:
        return "PROBLEM: The settings file is refused" in await agent.command("status")

    await until(reported, READY_TIMEOUT_S)
    code, findings = await doctor(node)
    assert (code, levels(findings, "settings")) == (2, {"problem"})
    await agent.process.stop()
    _, findings = await doctor(node, "--config", str(file), "--containerd-socket", str(node.socket))
    assert "did you mean authorize?" in findings["settings"][0]["what"]
    assert "Correct its settings file" in findings["agent"][0]["remedy"]


async def test_the_agent_follows_a_moved_root_and_reports_a_fixed_directory_that_is_now_wrong(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    (agent,) = await start_agents([node], registry)
    await change(node, f'root = "{node.directory}/root"', f'root = "{node.directory}/moved"')
    await node.pull(image.name)
    await all_see([agent], image.layers(), node.name)
    assert "store" not in (await doctor(node))[1]

    await agent.process.stop()
    agent = Agent(node, f"{node.address}:{ROUTER_PORT}", [registry], ("--containerd-content-dir", node.content_dir))
    await agent.start()

    async def logged() -> bool:
        return "containerd.contentDir" in agent.process.log()

    await until(logged, READY_TIMEOUT_S)
    code, findings = await doctor(node)
    assert (code, levels(findings, "store")) == (2, {"problem"})
    assert image.name in findings["store"][0]["what"]


@pytest.mark.parametrize("installed", [False, True])
async def test_igzip_is_looked_for_on_the_path_of_containerd(lab: Lab, tmp_path: Path, installed: bool) -> None:
    (node,) = await lab.add_nodes(1)
    await node.containerd.stop()
    if installed:
        (tmp_path / "igzip").touch(0o755)
    command = ["env", f"PATH={tmp_path}", str(shutil.which("containerd")), "-c", str(node.directory / "config.toml")]
    node.containerd = node.process("containerd with a path", command)
    await node.start()
    assert has_igzip(node.socket) is installed


async def test_a_snapshotter_that_downloads_layers_is_found_without_the_configuration(lab: Lab) -> None:
    (node,) = await lab.add_nodes(1)
    proxy = f'[proxy_plugins.soci]\ntype = "snapshot"\naddress = "{node.directory}/soci.sock"\n'
    file = node.directory / "config.toml"
    file.write_text(file.read_text().replace(f"[{IMAGES}]", f'{proxy}[{IMAGES}]\nsnapshotter = "soci"'))
    await change(node, f"[{OLDER}.containerd]", f'[{OLDER}.containerd]\nsnapshotter = "soci"')
    _, findings = await doctor(node, "--containerd-socket", str(node.socket), "--containerd-config", "/nowhere")
    assert "SOCI" in findings["snapshotter"][0]["what"]


async def test_a_containerd_without_its_cri_plugin_is_reported(lab: Lab) -> None:
    (node,) = await lab.add_nodes(1)
    await node.containerd.stop()
    file = node.directory / "config.toml"
    names = ["io.containerd.grpc.v1.cri"]
    if containerd() >= (2, 0):
        names.append("io.containerd.cri.v1.images")
    file.write_text(f"disabled_plugins = {json.dumps(names)}\n{file.read_text()}")
    await node.containerd.start()
    for _ in range(100):
        assert node.containerd.running, node.containerd.log()
        try:
            await node.ctr("version")
            break
        except CommandError:
            continue
    code, findings = await doctor(node, "--containerd-socket", str(node.socket))
    assert code == 2
    assert "CRI" in findings["runtime"][0]["what"], findings


# Files whose meaning depends on containerd's version. `config dump` is the oracle.

CASES = {
    "nothing": ("version = 2\n", {}),
    "the older table": (f'version = 2\n[{OLDER}.registry]\nconfig_path = "/a"\n', {}),
    "discarded layers": (f"version = 2\n[{OLDER}.containerd]\ndiscard_unpacked_layers = true\n", {}),
    "discarded layers, with a runtime": (
        (
            f"version = 2\n[{OLDER}.containerd]\ndiscard_unpacked_layers = true\n[{OLDER}.containerd.runtimes.x]\n"
            'runtime_type = "io.containerd.runc.v2"\n'
        ),
        {},
    ),
    "both tables": (
        f'version = 2\n[{OLDER}.registry]\nconfig_path = "/a"\n[{IMAGES}.registry]\nconfig_path = "/b"\n',
        {},
    ),
    "a list": (f'version = 2\n[{OLDER}.registry]\nconfig_path = "/a:/b"\n', {}),
    "an import sets it": (
        'version = 2\nimports = ["conf.d/*.toml"]\n',
        {"conf.d/a.toml": f'version = 2\n[{OLDER}.registry]\nconfig_path = "/a"\n'},
    ),
    "an import with another key of the plugin": (
        f'version = 2\nimports = ["more.toml"]\n[{OLDER}.registry]\nconfig_path = "/a"\n',
        {"more.toml": f"version = 2\n[{OLDER}]\nmax_concurrent_downloads = 5\n"},
    ),
    "two imports": (
        f'version = 2\nimports = ["conf.d/*.toml"]\n[{OLDER}.registry]\nconfig_path = "/a"\n',
        {
            "conf.d/b.toml": f'version = 2\n[{OLDER}.registry]\nconfig_path = "/b"\n',
            "conf.d/a.toml": f'version = 2\n[{OLDER}.registry]\nconfig_path = "/x"\n',
        },
    ),
    "an import that empties it": (
        f'version = 2\nimports = ["more.toml"]\n[{OLDER}.registry]\nconfig_path = "/a"\n',
        {"more.toml": f'version = 2\n[{OLDER}.registry]\nconfig_path = ""\n'},
    ),
    "version 1": ('[plugins.cri.registry]\nconfig_path = "/a"\n', {}),
    "version 3": (f'version = 3\n[{IMAGES}.registry]\nconfig_path = "/a"\n', {}),
    "version 3 with the older table": (f'version = 3\n[{OLDER}.registry]\nconfig_path = "/a"\n', {}),
}


@pytest.mark.parametrize(("text", "imports"), CASES.values(), ids=CASES.keys())
async def test_the_configuration_is_read_as_containerd_reads_it(
    tmp_path: Path, text: str, imports: dict[str, str]
) -> None:
    if "version = 3" in text and ((1, 6, 32) <= containerd() < (1, 7) or (1, 7, 17) <= containerd() < (2, 0)):
        pytest.skip("containerd 1 refuses a file of version 3 since 1.6.32 and 1.7.17")
    for name, content in {"config.toml": text, **imports}.items():
        file = tmp_path / name
        file.parent.mkdir(exist_ok=True)
        file.write_text(content)
    dumped = tomllib.loads(await run("containerd", "--config", tmp_path / "config.toml", "config", "dump"))
    table = "io.containerd.cri.v1.images" if containerd() >= (2, 0) else "io.containerd.grpc.v1.cri"
    plugin = dumped["plugins"].get(table) or dumped["plugins"]["cri"]
    discards = plugin if containerd() >= (2, 0) else plugin["containerd"]
    found: Effective = effective(load(tmp_path / "config.toml", containerd()), containerd())
    assert found.discards_layers == discards["discard_unpacked_layers"]
    written = "" if found.is_default else ":".join(map(str, found.config_path))
    assert written == plugin["registry"]["config_path"]
    if "config_path" in text and not (written or imports):
        assert found.misplaced


def test_a_table_that_this_containerd_does_not_read_is_named(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    table, others = (OLDER, IMAGES) if containerd() >= (2, 0) else (IMAGES, OLDER)
    file.write_text(f'version = {4 if containerd() >= (2, 3) else 3}\n[{table}.registry]\nconfig_path = "/a"\n')
    if containerd() < (2, 0):
        file.write_text(file.read_text().replace("version = 3", "version = 2"))
    found = effective(load(file, containerd()), containerd())
    assert found.misplaced == (f"[{table}.registry] in {file}",)
    assert others not in found.misplaced[0]


@pytest.mark.parametrize(
    ("imports", "overridden"),
    [(["*.toml"], False), (["conf.d/*.toml"], False), (["later.conf"], False), (["conf.d/*.toml", "later.conf"], True)],
)
async def test_enabling_hosts_files_has_an_effect_or_fails_and_names_the_file(
    tmp_path: Path, imports: list[str], overridden: bool
) -> None:
    overridden &= containerd() >= (2, 0)  # containerd 1 gets the setting in the file that takes precedence
    file, later = tmp_path / "config.toml", tmp_path / "later.conf"
    text = f"version = 2\nimports = {json.dumps([f'{tmp_path}/{each}' for each in imports])}\n"
    file.write_text(text)
    later.write_text(f'version = 2\n[{OLDER}.registry]\nconfig_path = "/other"\n')
    changes = enable(file, load(file, containerd()), containerd(), Path("/wanted"), objection=lambda: "")
    assert ("/wanted" in await run("containerd", "--config", file, "config", "dump")) != overridden
    assert [f"{later} overrides it" in change.detail for change in changes if change.failed] == [True] * overridden
    if overridden:
        assert (file.read_text(), sorted(tmp_path.iterdir())) == (text, [file, later])


async def test_containerd_keeps_its_other_settings_when_it_is_made_to_read_hosts_files(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text(
        f'version = 2\n[{OLDER}]\nsandbox_image = "registry.corp/pause:3"\nmax_concurrent_downloads = 5\n'
        f'[{OLDER}.containerd]\nsnapshotter = "native"\n[{OLDER}.containerd.runtimes.runc]\n'
        f'runtime_type = "io.containerd.runc.v2"\n[{OLDER}.containerd.runtimes.runc.options]\nSystemdCgroup = true\n'
    )

    async def dumped() -> dict[str, Any]:
        return tomllib.loads(await run("containerd", "--config", file, "config", "dump"))["plugins"]

    before = await dumped()
    assert "SystemdCgroup" in str(before)
    changes = enable(
        file, load(file, containerd()), containerd(), Path("/etc/containerd/certs.d"), objection=lambda: ""
    )
    assert not any(change.failed for change in changes)
    after = await dumped()
    table = "io.containerd.cri.v1.images" if containerd() >= (2, 0) else "io.containerd.grpc.v1.cri"
    assert after[table]["registry"].pop("config_path") == "/etc/containerd/certs.d"
    before[table]["registry"].pop("config_path")
    assert after == before
    disable(file)
    assert (await dumped())[table]["registry"]["config_path"] != "/etc/containerd/certs.d"


async def test_containerd_prints_the_agents_cause_and_a_pushed_name_does_not_fall_back(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    [node] = await lab.add_nodes(1)
    await start_agents([node], registry)
    image = await registry.publish("lib/app:v1")
    await registry.stop()
    with pytest.raises(PullError, match=r"503 Service Unavailable: .*was refused"):
        await node.pull(image.name)
    await registry.start()

    stopped = "http://127.0.0.1:29989"
    (node.certs_d / registry.name / "hosts.toml").write_text(f'server = "{registry.url}"\n')
    configure(ConfigureOptions(node.certs_d, stopped, {registry.name: stopped}))
    with pytest.raises(PullError, match="connection refused"):
        await node.pull(image.name)
    configure(ConfigureOptions(node.certs_d, stopped))
    await node.pull(image.name)
