"""What 0.16.0 stores about access and mirrors is still read. The values here were written then, and must not change."""

import shutil
from pathlib import Path
from types import SimpleNamespace

from gossip import ClusterSecret
from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster.keys import parse_fact, tag_group
from mirror.p2p.cluster.tag_mirrors import mirror_id
from mirror.p2p.cluster.tag_precedence import Fact, Origin
from mirror.stores.containerd.labels import read_notes
from mirror.stores.containerd.origins import read_origins
from tests.support.gating import lone_node
from tests.support.teams import BLUE, RED, Teams, play

GRANTS = Path(__file__).with_name("version-1.grants")
"""library/app is public. red/app accepts RED, and has revoked BLUE. Then the secret went from 32 ones to 32 twos."""
IMAGE = Digest.parse("sha256:" + "ab" * 32)
LABELS = {
    "containerd.io/distribution.source.corp.test": "red/app,listed/only",
    "io.skvaller.origin.corp.test:5000/red/app": "1",
    "io.skvaller.origin.docker.io/library/base": "1",
    "io.skvaller.tags.0": f"Nregistry 1799150000000 {IMAGE} via=028ea603c8e1 corp.test:5000/red/app:1",
}


def test_a_file_of_grants_of_version_1_decides_in_an_outage():
    async def scene(teams: Teams):
        epoch_file = teams.nodes["a"].agent.settings.epoch_file
        await teams.stop("a")
        epoch_file.parent.mkdir(exist_ok=True)
        shutil.copy(GRANTS, epoch_file.with_name("epoch.grants"))
        teams.registry.trouble = "errors"
        holder = await teams.start("a", secret=ClusterSecret(b"2" * 32))
        private = teams.registry.push("red/app:1", b"private")
        public = teams.registry.push("library/app:1", b"public")
        for image in private, public:
            for _, data in image.objects:
                holder.hold(image.repository, data)
        assert [await teams.pull("a", private, each) for each in (RED, BLUE, None)] == [True, False, False]
        assert await teams.pull("a", public, None)

    play(scene, names="a")


def test_the_labels_of_origins_name_an_objects_repositories():
    origins = read_origins(LABELS, (), lambda _: True)
    assert origins == {Repository("corp.test:5000", "red/app"), Repository("docker.io", "library/base")}


async def test_the_label_of_a_tag_names_the_mirror_that_resolved_it():
    async def labelled_content(_namespace, label):
        return [SimpleNamespace(digest=str(IMAGE), labels=LABELS)] if label in LABELS else []

    [note] = (await read_notes(SimpleNamespace(labelled_content=labelled_content), ["k8s.io"]))[IMAGE]
    mirror = mirror_id("https://cache.test/v2", lone_node().me)
    group = tag_group(Repository("corp.test:5000", "red/app"), Tag("1"))
    assert parse_fact(note.encode()) == (group, Fact(Origin.REGISTRY, 1799150000000, IMAGE, (), mirror))
