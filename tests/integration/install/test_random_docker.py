"""With any registry settings of Docker, every pull has the same result after `skvaller install`.

The same Docker before the change is the judge. A failure prints the files, which the seed repeats.
"""

# ruff: noqa: T201

import json
import random
import re
from typing import TYPE_CHECKING

import pytest

from tests.integration.install.machines import SKVALLER
from tests.integration.install.places import HUB, Places, checksums, open_places, write_files
from tests.lab.docker import CLASSIC, CONTAINERD_STORE, DAEMON_JSON, docker_host

if TYPE_CHECKING:
    from tests.lab import Lab
    from tests.lab.booted import Booted

pytestmark = pytest.mark.release

COUNT = 3
KINDS = {
    "trusted": "trusted",
    "empty": "empty",
    "insecure": "own CA",
    "with a CA": "own CA",
    "untrusted": "own CA",
    "http": "http",
    "website": "website",
    "closed": "closed",
}
"""How Docker is set up for a host, and the host's kind in `Places`."""
ROWS = (("untrusted", []), ("insecure", []), ("closed", ["website"]))
"""The kinds of Docker Hub and of its mirrors that are known to be hard. They run before the random ones."""


class Setup:
    """Docker Hub with its mirrors, two other registries, and the settings for all of them."""

    def __init__(self, dice: random.Random, ca: str, row: tuple[str, list[str]] | None) -> None:
        self._dice, self._ca = dice, ca
        self.kinds: dict[str, str] = {}
        self.files: dict[str, str] = {}
        self._insecure: list[str] = []
        # Docker's containerd store ignores the certificates of a mirror, and the agent uses them.
        mirrors = dice.choices(["trusted", "empty", "insecure", "http", "website"], k=dice.choice([0, 1, 1, 2]))
        hub, mirrors = row or (dice.choice(["trusted", "trusted", "closed", "insecure", "with a CA"]), mirrors)
        self._add(HUB, hub, ["docker.io", HUB])
        self._insecure += ["docker.io"] * (hub == "untrusted")  # that name alone does not make Docker Hub insecure
        urls = [
            f"{'http' if kind in {'http', 'website'} else 'https'}://{self._host(f'mirror{number}', kind)}"
            + dice.choice(["", "/"])
            for number, kind in enumerate(mirrors)
        ]
        others = dice.choices(["trusted", "insecure", "with a CA", "untrusted", "http", "website"], k=2)
        self.repositories = ["docker.io/library/app"]
        self.repositories += [f"{self._host(f'registry{number}', kind)}/app" for number, kind in enumerate(others)]
        self.settings, flags = {"registry-mirrors": urls, "insecure-registries": self._insecure}, []
        if dice.random() < 0.25:
            flags = [
                f"--insecure-registry{dice.choice(' =')}{each}" for each in self.settings.pop("insecure-registries")
            ]
        self.files["/etc/default/docker"] = f'DOCKER_OPTS="{" ".join(flags)}"\n'

    def _host(self, label: str, kind: str) -> str:
        ports = {"http": ["", ":80", ":5000"], "website": [""]}.get(kind, ["", "", ":443"])
        name = f"{label}.lab.test{self._dice.choice(ports)}"
        self._add(name, kind, [name])
        return name

    def _add(self, host: str, kind: str, names: list[str]) -> None:
        self.kinds[host.partition(":")[0]] = KINDS[kind]
        if kind == "with a CA":
            self.files |= {f"/etc/docker/certs.d/{name}/ca.crt": self._ca for name in names}
        elif kind in {"insecure", "http", "website"}:
            self._insecure += [self._dice.choice(["", "", "http://"]) + name for name in names]


async def origins(machine: Booted, places: Places, setup: Setup, tag: str) -> dict[str, str]:
    """Pull a new tag of each repository. Return the origin of each image that arrived."""
    said = {name: await machine.run(f"docker pull {name}:{tag} || true") for name in setup.repositories}
    print(said)
    return {name: places.origins[found[1]] for name in said if (found := re.search(r"Digest: (\S+)", said[name]))}


@pytest.mark.parametrize("seed", [2, 1])
@pytest.mark.parametrize("engine", [CLASSIC, CONTAINERD_STORE], ids=["classic", "containerd"])
async def test_pulls_give_the_same_images_with_the_agent_and_after_it_has_died(lab: Lab, engine, seed: int) -> None:
    [node] = await lab.add_machines(1)
    async with open_places(lab) as places, docker_host(node, engine) as machine:
        compared = 0
        for number, row in enumerate([*ROWS, *[None] * COUNT]):
            setup = Setup(random.Random(f"{seed} {number}"), places.own.cert_pem.bytes().decode(), row)
            print(f"setup {number}:", setup.kinds, setup.settings, setup.files)
            daemon_json = json.dumps({**DAEMON_JSON, **engine.daemon_json, **setup.settings})
            await machine.run("rm -rf /etc/docker/certs.d /var/lib/skvaller")
            write_files(machine, setup.files | {"/etc/docker/daemon.json": daemon_json})
            places.show(machine, setup.kinds)
            await machine.run("systemctl reset-failed && systemctl restart docker")
            original = await checksums(machine, "/etc/docker")
            before = await origins(machine, places, setup, f"before{number}")
            compared += len(before)

            await machine.run(f"{SKVALLER} install --reload-docker")
            assert await origins(machine, places, setup, f"with{number}") == before
            # The service removes the mirror from Docker's files when it stops. After a crash it is still there.
            await machine.run(f"systemctl stop skvaller skvaller-hosts && {SKVALLER} configure --runtime docker")
            assert await origins(machine, places, setup, f"without{number}") == before
            await machine.run(f"{SKVALLER} uninstall --reload-docker")
            assert await checksums(machine, "/etc/docker") == original
        assert compared >= 2 * COUNT
