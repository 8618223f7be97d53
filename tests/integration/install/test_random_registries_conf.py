"""With any registries.conf, skopeo gets the same image through the agent, or the doctor warns that it does not use it.

The same skopeo before the change is the judge. A failure prints the tables, which the seed repeats.
"""

# ruff: noqa: T201

import json
import random
import re
from typing import TYPE_CHECKING

import pytest

from tests.integration.agents import METRICS_PORT
from tests.integration.install.machines import SKVALLER
from tests.integration.install.places import Places, checksums, open_places, write_files
from tests.lab.booted import booted
from tests.lab.requirements import require

if TYPE_CHECKING:
    from tests.lab import Lab
    from tests.lab.booted import Booted

pytestmark = pytest.mark.release

COUNT = 16
"""An agent has at most this many `registry_ports`."""
MAIN = "/etc/containers/registries.conf"
SHAPES = ("redirect", "none", "mirrors", "by digest", "by tag", "redirect and mirrors", "alias", "blocked", "no source")
KINDS = ("trusted", "token", "token", "empty", "closed", "own CA", "http")


def lines(header: str, table: dict) -> str:
    return f"[[{header}]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items())


class Setup:
    """One registry and its table. The first setup is a redirect to a host that asks for tokens."""

    def __init__(self, number: int, dice: random.Random, ca: str) -> None:
        self._number, self._dice, self._ca = number, dice, ca
        self.registry = f"r{number}.lab.test"
        self.kinds = {self.registry: dice.choice(["trusted", "token", "token", "closed"])}
        self.files: dict[str, str] = {}
        self.shape = shape = SHAPES[number] if number < len(SHAPES) else dice.choice(SHAPES)
        self._part = dice.choice(["", "", "/team", "/team/app"])
        table = {"prefix": self.registry + self._part, "location": self.registry + self._part}
        mirrors = []
        if shape.startswith("redirect"):
            table |= self._place(dice.choice(KINDS) if number else "token")
        if shape == "alias":
            table = {"prefix": f"{self.registry}/team", "location": f"{self.registry}/fork"}
        if shape in {"blocked", "no source"}:
            table["blocked"] = True
        if shape in {"mirrors", "by digest", "by tag", "redirect and mirrors", "no source"}:
            only = {"pull-from-mirror": f"{shape[3:]}-only"} if shape.startswith("by ") else {}
            mirrors = [self._place(kind) | only for kind in dice.choices(KINDS, k=dice.choice([1, 2]))]
        self.text = lines("registry", table) + "".join(lines("registry.mirror", each) for each in mirrors)
        self.text *= shape != "none"
        self.file = dice.choice([MAIN, f"{MAIN}.d/{number:02}-mirror.conf"])

    def _place(self, kind: str) -> dict:
        host = f"m{self._number}-{len(self.kinds)}.lab.test"
        self.kinds[host] = kind
        is_insecure = kind == "http" or (kind == "own CA" and self._dice.random() < 0.5)
        if kind == "own CA" and not is_insecure:
            self.files[f"/etc/containers/certs.d/{host}/ca.crt"] = self._ca
        location = f"{host}{':5000' * (kind == 'http')}{self._dice.choice(['', '/proxy'])}{self._part}"
        return {"location": location} | ({"insecure": True} if is_insecure else {})


async def pull(machine: Booted, places: Places, name: str) -> str | None:
    """Return the origin of the image that skopeo gets, or None if the pull fails."""
    copy = f"skopeo --insecure-policy copy --quiet --digestfile /tmp/digest docker://{name} dir:/tmp/image"
    said = await machine.run(f"{copy} && cat /tmp/digest || true")
    print(name, said)
    return places.origins.get(said.strip().rpartition("\n")[2])


async def bytes_served(machine: Booted) -> float:
    metrics = await machine.run(f"curl --silent --fail http://{machine.node.address}:{METRICS_PORT}/metrics")
    return sum(map(float, re.findall(r"(?m)^skvaller_content_bytes_total\S* (\S+)$", metrics)))


@pytest.mark.parametrize("seed", [2, 1])
async def test_pulls_give_the_same_images_and_no_bypass_is_silent(lab: Lab, seed: int) -> None:
    require("skopeo")
    [node] = await lab.add_machines(1)
    async with open_places(lab) as places, booted(node) as machine:
        ca = places.own.cert_pem.bytes().decode()
        setups = [Setup(number, random.Random(f"{seed} {number}"), ca) for number in range(COUNT)]
        files = {MAIN: ""}
        for setup in setups:
            files |= setup.files | {setup.file: files.get(setup.file, "") + setup.text}
        await machine.run(f"rm -rf {MAIN}.d")
        write_files(machine, files)
        places.show(machine, {name: kind for setup in setups for name, kind in setup.kinds.items()})
        pulls = {
            f"{setup.registry}/team/app{reference}": setup
            for setup in setups
            for reference in (":v1", f"@{places.image('any host', setup.registry)}")
        }
        original = await checksums(machine, "/etc/containers")
        before = {name: await pull(machine, places, name) for name in pulls}

        ports = ",".join(f"{setup.registry}={30000 + number}" for number, setup in enumerate(setups))
        await machine.run(f"{SKVALLER} install --registry-ports {ports}")
        await machine.run(f"{SKVALLER} configure --runtime podman --registry-ports {ports}")
        findings = json.loads(await machine.run(f"{SKVALLER} doctor --json || true"))
        warnings = " ".join(each["what"] for each in findings if each["level"] in {"warning", "problem"})
        mirrored = 0
        for name, setup in pulls.items():
            served, story = await bytes_served(machine), f"{name}\n{setup.kinds}\n{setup.text}"
            assert await pull(machine, places, name) == before[name], story
            is_mirrored = await bytes_served(machine) > served
            assert is_mirrored or not before[name] or setup.registry in warnings, story
            mirrored += is_mirrored
            if "blocked" in setup.text:
                assert not [each for each in places.requests if each.startswith(setup.registry)], story
        assert mirrored >= COUNT / 2
        await machine.run(f"{SKVALLER} uninstall")
        assert await checksums(machine, "/etc/containers") == original
