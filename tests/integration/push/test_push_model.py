"""Real clients make the same random changes to an agent and to docker-registry. Then both must serve the same.

The manual lists the intended differences. Two of them matter here: the agent keeps no manifest that has lost its
tag, and it removes referrers with their subject. For a longer run: `PUSH_MODEL_SEED=7 PUSH_MODEL_STEPS=300 pytest ...`.
"""

import asyncio
import json
import os
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

from mirror.core.oci import ACCEPT, Digest
from tests.integration.oras import programs as oras_directory
from tests.lab import Lab, require
from tests.lab.images import build
from tests.lab.process import run
from tests.unit.push.agents import agents

if TYPE_CHECKING:
    from pathlib import Path

    import aiohttp

SEED, STEPS = int(os.environ.get("PUSH_MODEL_SEED", "1")), int(os.environ.get("PUSH_MODEL_STEPS", "40"))
REPOSITORIES, TAGS = ("dev/app", "prod/app"), ("v1", "v2", "latest")
IMAGES = {"a": ["amd64"], "b": ["amd64"], "c": ["amd64", "arm64"], "d": ["amd64", "arm64"]}
CREATED = "org.opencontainers.image.created=2020-01-01T00:00:00Z"


@dataclass
class Side:
    """One of the two registries. Its repositories are below `skvaller.internal/`."""

    host: str
    home: Path
    oras_program: Path
    session: aiohttp.ClientSession

    def name(self, repository, reference):
        return f"{self.host}/skvaller.internal/{repository}{'@' if ':' in reference else ':'}{reference}"

    async def oras(self, *words):
        return await self._run(self.oras_program, *words)

    async def skopeo(self, *words):
        return await self._run("skopeo", "--insecure-policy", *words)

    async def get(self, repository, path):
        url = f"http://{self.host}/v2/skvaller.internal/{repository}/{path}"
        async with self.session.get(url, headers={"Accept": ACCEPT}) as response:
            assert response.status in {200, 404}, url
            return await response.read() if response.status == 200 else None

    async def tags(self, repository):
        """Without the tags in which oras lists referrers at docker-registry."""
        listed = json.loads(await self.get(repository, "tags/list") or "{}").get("tags") or ()
        tags = [each for each in listed if not each.startswith("sha256-")]
        return {tag: str(Digest.of(await self.get(repository, f"manifests/{tag}"))) for tag in tags}

    async def referrers(self, repository, digest):
        """As clients find them: by the API, or else by that tag."""
        listing = await self.get(repository, f"referrers/{digest}")
        listing = listing or await self.get(repository, f"manifests/{digest.replace(':', '-')}") or "{}"
        return {each["digest"]: each["artifactType"] for each in json.loads(listing).get("manifests", ())}

    async def pull(self, repository, digest):
        """The digests of all bytes of an image and its referrers."""
        data = await self.get(repository, f"manifests/{digest}")
        assert data is not None, f"{self.name(repository, digest)} is missing"
        document, referrers = json.loads(data), await self.referrers(repository, digest)
        blobs = [document["config"], *document["layers"]] if "config" in document else []
        manifests = [each["digest"] for each in document.get("manifests", ())] + sorted(referrers)
        return [
            Digest.of(data),
            referrers,
            [Digest.of(await self.get(repository, f"blobs/{each['digest']}")) for each in blobs],
            [await self.pull(repository, each) for each in manifests],
        ]

    async def _run(self, *command):
        environment = [f"HOME={self.home}", f"REGISTRY_AUTH_FILE={self.home}/.docker/config.json"]
        return await run("env", f"--chdir={self.home}", *environment, *command)


class Model:
    """Makes the changes, and knows which images have to be there: those with a tag, and those pushed by digest."""

    def __init__(self, ours, real, layout, digests):
        self.ours, self.real, self.layout, self.digests = ours, real, layout, digests
        self.random = random.Random(SEED)
        self.by_digest = {each: set() for each in REPOSITORIES}
        self.history = []

    async def step(self):
        repository, other = self.random.sample(REPOSITORIES, 2)
        tag, images = self.random.choice(TAGS), await self.images(repository)
        digest = self.random.choice(images) if images else None
        changes = [self.push, self.push, self.retag, self.attach, self.attach, self.copy, self.promote, self.delete]
        change = self.random.choice(changes) if digest else self.push
        self.history.append((change.__name__, repository, digest, tag))
        await change(repository, digest, tag, other)

    async def images(self, repository):
        return sorted({*(await self.real.tags(repository)).values(), *self.by_digest[repository]})

    async def both(self, change):
        await asyncio.gather(change(self.ours), change(self.real))

    async def push(self, repository, _digest, tag, _other):
        image = f"{self.layout}:{self.random.choice(list(IMAGES))}"
        if self.random.random() < 0.5:
            copy = ("copy", "--all", "--preserve-digests", "--dest-tls-verify=false", f"oci:{image}")
            await self.both(lambda side: side.skopeo(*copy, f"docker://{side.name(repository, tag)}"))
        else:
            copy = ("cp", "--from-oci-layout", "--to-plain-http", image)
            await self.both(lambda side: side.oras(*copy, side.name(repository, tag)))

    async def retag(self, repository, digest, tag, _other):
        await self.both(lambda side: side.oras("tag", "--plain-http", side.name(repository, digest), tag))

    async def attach(self, repository, digest, _tag, _other):
        kind = f"example/{self.random.choice(['signature', 'sbom'])}"
        (self.ours.home / "attached").write_bytes(self.random.randbytes(20))
        attach = ("attach", "--plain-http", "--artifact-type", kind, "--annotation", CREATED)
        await self.both(lambda side: side.oras(*attach, side.name(repository, digest), "attached"))

    async def copy(self, repository, digest, reference, other):
        copy = ("cp", "--recursive", "--from-plain-http", "--to-plain-http")
        await self.both(lambda side: side.oras(*copy, side.name(repository, digest), side.name(other, reference)))

    async def promote(self, repository, digest, _tag, other):
        if digest not in await self.images(other):  # or else the client sends nothing
            self.by_digest[other].add(digest)
        await self.copy(repository, digest, digest, other)

    async def delete(self, repository, digest, _tag, _other):
        for each in await self.real.referrers(repository, digest):
            await self.real.oras("manifest", "delete", "--force", "--plain-http", self.real.name(repository, each))
        self.by_digest[repository].discard(digest)
        await self.both(
            lambda side: side.skopeo("delete", "--tls-verify=false", f"docker://{side.name(repository, digest)}")
        )

    async def compare(self):
        for repository in REPOSITORIES:
            assert await self.ours.tags(repository) == await self.real.tags(repository)
            images = await self.images(repository)
            for digest in self.digests:
                if digest in images:
                    assert await self.ours.pull(repository, digest) == await self.real.pull(repository, digest)
                elif await self.real.get(repository, f"manifests/{digest}") is None:
                    assert await self.ours.get(repository, f"manifests/{digest}") is None
                    assert await self.ours.referrers(repository, digest) == {}


@pytest.mark.timeout(900)  # the first time, oras is fetched or built
async def test_an_agent_serves_what_a_real_registry_serves(lab: Lab, tmp_path: Path, monkeypatch):
    require("skopeo")
    oras, layout = await asyncio.to_thread(oras_directory) / "oras", tmp_path / "layout"
    digests = [str(build(layout, name, name, [1000], architectures).digest) for name, architectures in IMAGES.items()]
    monkeypatch.setenv("REGISTRY_STORAGE_DELETE_ENABLED", "true")
    registry = await lab.add_registry()
    async with agents(tmp_path) as (agent,):
        hosts = (agent.url.removeprefix("http://"), registry.address)
        ours, real = (Side(host, tmp_path, oras, agent.session) for host in hosts)
        await ours.oras("login", "--plain-http", "--username", "push", "--password", agent.token, ours.host)
        model = Model(ours, real, layout, digests)
        for number in range(1, STEPS + 1):
            try:
                await model.step()
                if number % 4 == 0 or number == STEPS:
                    await model.compare()
            except Exception as error:
                error.add_note(f"PUSH_MODEL_SEED={SEED} PUSH_MODEL_STEPS={number}, after {model.history}")
                raise
    assert {each[0] for each in model.history} == {"push", "retag", "attach", "copy", "promote", "delete"}
