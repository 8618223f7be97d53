"""The advice for a missing `config_path`, followed word for word on real files, with a real containerd as the judge."""

import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from mirror.config.runtimes.containerd_advice import advise
from mirror.config.runtimes.containerd_config import IMAGES, OLDER, load
from tests.integration.install.advice import follow
from tests.lab.fetch_containerd import version
from tests.lab.process import run

if TYPE_CHECKING:
    from tests.lab import Lab

pytestmark = pytest.mark.both_containerds

CRI = f'plugins."{OLDER}"'
LOGIN = 'registry.configs."registry.test".auth]\nusername = "alice"\n'
FILES = {
    "no file": {},
    "an empty file": {"config.toml": ""},
    "containerd config default": {"config.toml": "DEFAULT"},
    "the default with CRLF": {"config.toml": "DEFAULT_CRLF"},
    "only a version, and no final newline": {"config.toml": "version = 2"},
    "the plugin's table": {"config.toml": f"version = 2\n[{CRI}]\nmax_concurrent_downloads = 5\n"},
    "an empty registry table": {"config.toml": f"version = 2\n[{CRI}.registry] # ours\n[{CRI}.cni]\n"},
    "a table below the registry table": {"config.toml": f"version = 2\n[{CRI}.{LOGIN}"},
    "the newer table in an older file": {"config.toml": f'version = 2\n[plugins."{IMAGES}".{LOGIN}'},
    "an inline table": {"config.toml": f'version = 2\n[{CRI}]\nregistry = {{config_path = ""}}\n'},
    "mirrors": {"config.toml": f'version = 2\n[{CRI}.registry.mirrors."a.test"]\nendpoint = ["https://cache.test"]\n'},
    "tls": {"config.toml": f'version = 2\n[{CRI}.registry.configs."a.test".tls]\ninsecure_skip_verify = true\n'},
    "a misplaced setting": {"config.toml": f'[{CRI}.registry]\nconfig_path = "/misplaced"\n'},
    "an import with the plugin's table": {
        "config.toml": 'version = 2\nimports = ["HERE/more.toml"]\n',
        "more.toml": f"version = 2\n[{CRI}]\nmax_concurrent_downloads = 5\n",
    },
    "an import with an empty config_path": {
        "config.toml": f'version = 2\nimports = ["HERE/more.toml"]\n[{CRI}.registry]\nconfig_path = ""\n',
        "more.toml": f'version = 2\n[{CRI}.registry]\nconfig_path = ""\n',
    },
}


def containerd() -> tuple[int, ...]:
    return tuple(map(int, version().split(".")))


async def plugins(file: Path) -> dict[str, Any]:
    return tomllib.loads(await run("containerd", "--config", file, "config", "dump"))["plugins"]


async def test_containerd_starts_and_reads_hosts_files_after_each_advice(lab: Lab, tmp_path: Path) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", [1000])
    [node] = await lab.add_nodes(1)
    default = await run("containerd", "config", "default")
    # The NRI plugin of every containerd would bind the same socket.
    private_run = (
        "unshare",
        "--mount",
        "sh",
        "-c",
        'mount -t tmpfs none /run && mount -t tmpfs none /opt && exec "$@"',
        "sh",
    )
    for number, (name, files) in enumerate(FILES.items()):
        directory = tmp_path / str(number)
        directory.mkdir()
        for file, text in files.items():
            text = text.replace("DEFAULT_CRLF", default.replace("\n", "\r\n")).replace("DEFAULT", default)  # noqa: PLW2901
            (directory / file).write_text(text.replace("HERE", str(directory)))
        file = directory / "config.toml"
        before = str(await plugins(file)) if files else ""

        advice = advise(file, load(file, containerd()) if files else [], containerd(), node.certs_d)
        if "move them to hosts.toml files first" in advice:
            assert name in {"mirrors", "tls"}
            file.write_text("version = 2\n")
            advice = advise(file, load(file, containerd()), containerd(), node.certs_d)
        follow(advice)

        after = str(await plugins(file))
        assert str(node.certs_d) in after, name
        for kept in ("alice", "'max_concurrent_downloads': 5"):
            assert (kept in after) == (kept in before), name
        await node.containerd.stop()
        paths = (f"--root={node.root}", f"--state={node.directory}/state", f"--address={node.socket}")
        node.containerd = node.process(f"containerd-{number}", [*private_run, "containerd", f"--config={file}", *paths])
        await node.start()
        registry.forget()
        await node.pull(image.name)  # only the hosts.toml file says where this registry is
        assert registry.exchanges, name
