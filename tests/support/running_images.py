"""A gossip node with simulated members that run and hold images, and the report on them."""

import asyncio
import json
import time
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

from starlette.datastructures import QueryParams

from gossip import Config, Member, Node, Status
from gossip.state.epoch import Epoch
from gossip.state.or_set import Snapshot
from mirror.admin.coverage.assessment import Assessor
from mirror.admin.coverage.missing_grants import MissingGrant
from mirror.admin.coverage.node_checks import NodeChecks
from mirror.admin.coverage.pull_tests import PullTestOutcome
from mirror.admin.coverage.pushed_copies import PushedCopies
from mirror.admin.coverage.report import CoverageReport
from mirror.admin.coverage.space import Allowance
from mirror.admin.coverage.stopped_agents import StoppedAgents
from mirror.config.settings.settings import Settings
from mirror.core.content.source import Content, part_in_memory
from mirror.core.errors import NotFoundError
from mirror.core.oci import OCI_MANIFEST, Descriptor, Digest
from mirror.p2p.cluster.images_in_use import PLATFORM, ClusterUses
from mirror.p2p.cluster.index import PEER_PORT
from mirror.p2p.cluster.keys import TagFact, TagKey, Use, UseFlag, content_key, group_of
from mirror.prefetch.cover.listed import ListedImages
from mirror.prefetch.cover.workload_list import WorkloadList
from mirror.prefetch.login_files import LoginFiles
from mirror.pull.policy import Policy
from mirror.upstream.endpoints import Registries

AMD, ARM = "linux/amd64", "linux/arm64"
EPOCH = Epoch(1, 1)


class Built(NamedTuple):
    """An index. `objects` has the keys of each platform's objects, which end with its layers."""

    use: Use
    objects: dict[str, list[bytes]]

    def tag(self, at=1):
        return TagKey(TagFact.STORED, at, self.use.digest, self.use.image.encode()).key

    def running(self, platform=AMD):
        """The keys of a node that runs the image and has all of it."""
        return [self.use.key, *([] if "@" in self.use.image else [self.tag()]), *self.objects[platform]]


class Manifests:
    """A source of the manifests of the images that it has built. It raises `failure` if that is set."""

    def __init__(self):
        self.failure, self.reads, self._data = None, 0, {}

    def build(self, name, layers=2, size=1000):
        """Build a new image. A `name` without a tag gets the digest."""
        entries, objects = [], {}
        for platform in (AMD, ARM):
            blobs = [Digest.of(f"{len(self._data)} {number}".encode()) for number in range(1 + layers)]
            config, *rest = ({"digest": str(each), "size": size} for each in blobs)
            manifest = self._put({"config": config, "layers": rest})
            entries.append({"digest": str(manifest), "platform": {"architecture": platform.split("/")[1]}})
            objects[platform] = [manifest, *blobs]
        root = self._put({"manifests": entries})
        keys = {platform: list(map(content_key, (root, *each))) for platform, each in objects.items()}
        return Built(Use(name if ":" in name else f"{name}@{root}", root), keys)

    def combine(self, name, *images):
        """Build an index with one entry for amd64 from each image, as for gzip and zstd."""
        root = self._put({"manifests": [json.loads(self._data[each.use.digest])["manifests"][0] for each in images]})
        keys = [content_key(root), *(key for each in images for key in each.objects[AMD][1:])]
        return Built(Use(name, root), {AMD: keys})

    async def open(self, request):
        self.reads += 1
        if self.failure or request.digest not in self._data:
            raise self.failure or NotFoundError("unknown")
        data = self._data[request.digest]
        return Content(Descriptor(OCI_MANIFEST, request.digest, len(data)), *part_in_memory(data, request), "store")

    def _put(self, document):
        data = json.dumps(document).encode()
        self._data[Digest.of(data)] = data
        return Digest.of(data)


def add_member(node, name, keys, platform=AMD, *, reports=True, epoch=EPOCH):
    """Let `node` know a member with these keys. With `reports`, the member can see its containers."""
    keys = list(dict.fromkeys([*keys, *[UseFlag.TOLD.value] * reports]))
    replica = node._replica
    replica.membership.learn(Member(name, epoch, "127.0.0.1", 9, 9, attributes={PLATFORM: platform}), 0.0)
    replica.set.apply(Snapshot(name, epoch, len(keys), tuple(enumerate(keys, 1))))
    replica.lookup.outdated(name)


class Scene:
    """The view of the node `me`. A test may set its attributes. `exported`, `gaps` and `result` are the metrics."""

    def __init__(self):
        self.node = Node(Config(name="me", attributes={PLATFORM: AMD}), group_of=group_of)
        self.manifests, self.uses = Manifests(), ClusterUses(self.node)
        self.policy, self.bypassed, self.pushed, self.exported = Policy(), set(), {}, []
        self.build, self.add = self.manifests.build, partial(add_member, self.node)
        self.settings, self.gaps, self.is_alone = Settings(), {}, False
        self.space, self.registries, self.obstacle = {}, None, ""
        self.holder_errors, self.asked = {}, []
        self.uses.tell([])
        self.silent_caches = {}
        self.is_linked = True
        self.without_cover = set()
        self.missing_grant = MissingGrant.SECRET_UNSEEN
        assessor = Assessor(
            self.node,
            self.manifests,
            lambda: self.policy,
            self.pushed.get,
            lambda _: self.obstacle,
            silent_caches=self.silent_caches,
            missing_grant=self._missing_grant,
            is_linked=lambda *_: self.is_linked,
            ask_holder=self._ask_holder,
        )
        self.login_files = LoginFiles(lambda: self.settings, Registries({}), lambda _: False)
        self.outcomes, self.tested = {}, []
        self.machines, self.registered = set(), {}
        self.stopped = StoppedAgents(
            self.node,
            lambda address, _port: asyncio.sleep(0, address in self.machines),
            lambda name: asyncio.sleep(0, self.registered.get(name)),
        )
        own_tests = SimpleNamespace(outcomes=lambda registries, _age_s: self._test("me", registries))
        self.coverage = CoverageReport(
            self.node,
            self.uses,
            assessor,
            bypassing=self.bypassed.intersection,
            export=self.exported.append,
            export_gaps=self.gaps.update,
            export_result=partial(setattr, self, "result"),
            pins_copies=True,
            settings=lambda: self.settings,
            listed=ListedImages(lambda: self.settings),
            login_files=self.login_files,
            is_allowed=lambda _: True,
            is_alone=lambda: self.is_alone,
            pushed=lambda: PushedCopies(None, lambda _name: None),
            ask_space=lambda name: asyncio.sleep(0, Allowance(self.space.get(name))),
            node_checks=NodeChecks(self.node, own_tests, self._ask_member),
            stopped=self.stopped,
            ask_caches=lambda _names: asyncio.sleep(0),
            ask_registries=lambda names: self.registries.check(names),  # noqa: PLW0108 (a test sets it later)
        )

    def stop_agent(self, name, status=Status.LEFT):
        """End a member's agent. Its machine answers while its name, which is also its address, is in `machines`."""
        member = self.node.member(name)
        member = replace(member, status=status, address=name, attributes={**member.attributes, PEER_PORT: "9"})
        self.node._replica.membership.learn(member, 0.0, witnessed=True)
        self.node._replica.lookup.outdated(name)
        self.machines.add(name)
        self.stopped.note(member)

    async def _test(self, name, registries):
        """`outcomes` has the nodes that do not pass. One with None does not answer."""
        self.tested.append(name)
        outcome = self.outcomes.get(name, PullTestOutcome.PASSED)
        return dict.fromkeys(registries, outcome) if outcome else {}

    async def _ask_member(self, name, path):
        return await self._test(name, QueryParams(path.partition("?")[2])["registries"].split(","))

    async def _missing_grant(self, repository, _digest, _name):
        return self.missing_grant if repository.registry in self.without_cover else None

    async def _ask_holder(self, name, request):
        self.asked.append(name)
        if error := self.holder_errors.get((name, content_key(request.digest))):
            raise error

    def configure(self, **settings):
        self.settings = replace(self.settings, **settings)

    def list_workloads(self, current=(), earlier=(), age_s=0, cut=0, guessed=()):
        listed = replace(WorkloadList.of(current, earlier, int(time.time() - age_s)), cut=cut, guessed=tuple(guessed))
        self.settings.prefetch_workloads_file.write_text(listed.text())

    async def report(self):
        return await self.coverage.answer(QueryParams())
