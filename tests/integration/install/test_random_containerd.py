"""With any config.toml, `skvaller configure` makes containerd use the mirror and changes nothing else.

The same containerd before the change is the judge. A failure prints the files, which the seed repeats.
"""

# ruff: noqa: T201

import json
import random
import re
import tomllib
from contextlib import suppress
from typing import TYPE_CHECKING

import grpc.aio
import pytest

from mirror.config.runtimes.containerd_config import IMAGES, OLDER, RUNTIME
from tests.integration.install.advice import follow
from tests.integration.install.machines import SKVALLER, works
from tests.integration.install.places import Places, checksums, open_places, write_files
from tests.lab import PullError
from tests.lab.booted import Booted, booted
from tests.lab.fetch_containerd import choose, fetch
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab

pytestmark = pytest.mark.release

COUNT = 6
MAIN, CERTS, KATA = "/etc/containerd/config.toml", "/etc/containerd/certs.d", "/opt/kata/kata.toml"
TREES = ("/etc/containerd", "/etc/docker", "/opt/kata")
HOSTS = {"public.lab.test": "trusted", "company.lab.test": "own CA"}
IN_POD = "unshare --mount sh -c 'mount -t tmpfs none /opt/kata && exec \"$@\"' sh"
"""The chart's pod does not see /opt."""


def images(version: int) -> str:
    return f'plugins."{IMAGES if version > 2 else OLDER}"'


def runtime(version: int, name: str) -> str:
    table = f'plugins."{RUNTIME if version > 2 else OLDER}".containerd.runtimes'
    return "".join(f'[{table}.{each}]\nruntime_type = "io.containerd.runc.v2"\n' for each in sorted({"runc", name}))


def draw(dice: random.Random, default: str, ca: str, **given) -> tuple[dict[str, str], bool]:
    """Return a node's files, and whether a pod configures it. `given` replaces choices by their name."""

    def choice(name: str, *options):
        return given.get(name, dice.choice(options))

    newest = tomllib.loads(default)["version"]
    version = choice("version", 0, 2, 2, newest, min(newest, 3))
    text, files, imports = f"version = {version}\n" * bool(version), {}, []
    if version == newest and choice("stock", False, True):
        text = re.sub(r"(?m)^imports = .*\n", "", default)
    elif version:
        text += runtime(version, "runc")
        if choice("discards", False, True):
            text += f"[{images(version)}{'.containerd' * (version == 2)}]\ndiscard_unpacked_layers = true\n"
        if path := choice("config_path", "", "", CERTS, "/etc/containerd/own.d", f"{CERTS}:/etc/docker/certs.d"):
            text += f'[{images(version)}.registry]\nconfig_path = "{path}"\n'
            files[f"{dice.choice(path.split(':'))}/company.lab.test/ca.crt"] = ca
        if choice("login", False, False, True):
            text += f'[{images(version)}.registry.configs."public.lab.test".auth]\nusername = "a"\npassword = "b"\n'
    # NVIDIA's toolkit writes the newest format, whatever the main file has. kata-deploy imports a file in /opt.
    if choice("gpu", False, True):
        files["/etc/containerd/conf.d/99-nvidia.toml"] = f"version = {newest}\n{runtime(newest, 'nvidia')}"
    if choice("metrics", False, False, True):
        files["/etc/containerd/conf.d/metrics.toml"] = '[metrics]\naddress = "127.0.0.1:1338"\n'
    if any("conf.d" in path for path in files) or choice("pattern", False, True):
        imports.append("/etc/containerd/conf.d/*.toml")
    # In containerd 1, a file that the pod cannot see would replace the whole table in which it sets config_path.
    if newest > 2 and choice("kata", False, False, True):
        files[KATA] = runtime(version or newest, "kata")
        imports.append(KATA)
    text = f"imports = {json.dumps(imports)}\n" * bool(imports) + text
    text = dice.choice([text, text, text.rstrip(), text.replace("\n", "\r\n")])
    return files | {MAIN: text}, choice("in_pod", False, True)


ROWS = (
    {"version": 0, "gpu": True, "kata": False, "in_pod": False},
    {"version": 2, "stock": False, "config_path": CERTS, "gpu": True, "kata": False, "in_pod": False},
    {
        "version": 2,
        "stock": False,
        "config_path": "/etc/containerd/own.d",
        "gpu": False,
        "kata": True,
        "in_pod": True,
    },
)
"""The setups that are known to be hard. They run before the random ones."""


def without_ours(table):
    if not isinstance(table, dict):
        return table
    return {key: without_ours(value) for key, value in table.items() if key not in {"imports", "config_path"}}


async def observe(machine: Booted, places: Places, tag: str) -> tuple[dict, set[str]] | None:
    """Restart containerd. Return its settings and the hosts that it can pull from, or None if it does not start."""
    if not await works(machine, "systemctl reset-failed && systemctl restart containerd"):
        return None

    async def serves_kubelet() -> bool:
        with suppress(grpc.aio.AioRpcError):
            return await machine.node.images() is not None
        return False

    await until(serves_kubelet)
    pulled = set()
    for host in HOSTS:
        with suppress(PullError):
            await machine.node.pull(name := f"{host}/app:{tag}")
            pulled.add(places.origins[(await machine.node.images())[name]])
    return without_ours(tomllib.loads(await machine.run("containerd config dump 2>/dev/null"))), pulled


async def judge(machine: Booted, places: Places, files: dict[str, str], number: int, *, in_pod: bool) -> bool:
    """Configure a node with these files, and check it. Returns false if containerd rejects them as they are."""
    await machine.run(f"rm -rf {' '.join(TREES)} && mkdir {' '.join(TREES)}")
    write_files(machine, files)
    if (before := await observe(machine, places, f"before{number}")) is None:
        return False
    assert "public.lab.test/app" in before[1]
    mirror = places.address("http")
    configure = f"{IN_POD * in_pod} {SKVALLER} configure --mirror http://{mirror}:5000 {'--enable' * (not in_pod)}"
    original = await checksums(machine, *TREES)
    said = await machine.run(configure)
    if advice := re.search(r"(?s)bypass the mirror\.\n(.*?\n\n.*?)\n\n", said):
        assert in_pod, said
        await machine.run(f"{SKVALLER} cleanup --only-hosts")
        follow(advice[1], machine.path)
        original = await checksums(machine, *TREES)
        assert "bypass" not in await machine.run(configure)
    after = await observe(machine, places, f"after{number}")
    assert after, await machine.run("journalctl --no-pager --unit containerd --lines 5")
    assert after[0] == before[0], "no other setting changes"
    assert after[1] >= before[1], "every pull still works"
    assert "company.lab.test/app" not in after[1] or any(path.endswith("ca.crt") for path in files)
    assert f"{mirror}/v2/app/manifests/after{number}" in places.requests, said
    await machine.run(f"{IN_POD * in_pod} {SKVALLER} cleanup {'--only-hosts' * in_pod}")
    assert await checksums(machine, *TREES) == original
    return True


@pytest.mark.parametrize("seed", [2, 1])
@pytest.mark.parametrize("containerd", ["bookworm", "the lab's"])
async def test_only_config_path_changes_and_the_mirror_is_asked(lab: Lab, containerd: str, seed: int) -> None:
    [node] = await lab.add_machines(1)
    programs = fetch(containerd) if containerd == "bookworm" else choose()
    async with open_places(lab) as places, booted(node, programs) as machine:
        await machine.run("rm -f /usr/local/bin/containerd* && ln -sf /opt/docker/containerd* /usr/bin")
        places.show(machine, HOSTS)
        default, usable = await machine.run("containerd config default 2>/dev/null"), 0
        for number, given in enumerate([*ROWS, *[{}] * COUNT]):
            dice = random.Random(f"{seed} {number}")
            files, in_pod = draw(dice, default, places.own.cert_pem.bytes().decode(), **given)
            print(f"setup {number}, {in_pod=}:", {path: text[:600] for path, text in files.items()})
            usable += await judge(machine, places, files, number, in_pod=in_pod)
        assert usable >= COUNT
