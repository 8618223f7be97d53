"""How often agents report pulls to a registry, over days of simulated time."""

import asyncio
import base64
import random
import time
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from mirror.core.content.source import MemoryBody, Request
from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.core.oci import Digest, Kind, Repository
from mirror.pull.policy import RegistryPolicy
from mirror.pull.retention import KEYS_MAX, REPORT_S_MAX, WAITING_MAX, PullReports
from mirror.upstream.recent_logins import RecentLogins
from tests.support.simulated_time import run
from tests.unit.prefetch.shared_cluster import SharedCluster

ALICE, ANONYMOUS = "Bearer alice", "Bearer anonymous"
DAY_S = 86400


class Scene:
    """Twenty agents, and a fake registry that records each request's Authorization header in `requests`."""

    def __init__(self, name="registry.test", rule=None):
        self.repository, self.cluster = Repository.parse(name, "team/app"), SharedCluster()
        self.requests, self.allowed, self.failure = [], {ALICE, ANONYMOUS}, ""
        self.condition = SimpleNamespace(is_down=lambda _: self.failure == "outage")
        policy = SimpleNamespace(of=lambda _: RegistryPolicy(report_pulls=rule))
        self.refused = []
        self.agents = [
            PullReports(self.cluster.add(str(number)), self, lambda: policy, random.Random(number), refused=self.note)
            for number in range(20)
        ]

    @property
    def recent_logins(self):
        """Each agent has its own."""
        return RecentLogins(lambda _: False)

    def note(self, request, refusal):
        self.refused.append((request.digest, refusal.status))

    async def open(self, request):
        self.requests.append(request.authorization)
        if self.failure == "hang":
            await asyncio.Event().wait()
        if self.failure:
            raise UnavailableError(self.failure)
        if request.authorization not in self.allowed:
            raise RefusedError(401, headers=(("WWW-Authenticate", 'Bearer realm="https://registry.test/token"'),))
        return SimpleNamespace(body=MemoryBody(b""))

    def has_only_hub(self, _request):
        return True

    async def token_for_anybody(self, *_):
        self.requests.append("token")
        return "anonymous"

    def manifests(self, authorization=None, count=2):
        digests = [Digest.of(bytes(number)) for number in range(count)]
        return [Request(self.repository, Kind.MANIFEST, each, authorization=authorization) for each in digests]

    async def pull(self, authorization=None, nodes=20, count=2):
        """Pull an index and its image on several nodes at once, and return the requests that this causes."""
        self.requests = []
        for agent in self.agents[:nodes]:
            for request in self.manifests(authorization, count):
                agent.served(request)
        await asyncio.sleep(2 * REPORT_S_MAX)
        return self.requests


def test_the_cluster_reports_an_image_once_on_each_day_with_a_pull():
    async def story(scene):
        for request in scene.manifests():
            scene.agents[0].downloaded(request)
        assert await scene.pull(ALICE) == []
        await asyncio.sleep(DAY_S)
        assert await scene.pull(ALICE) == [ALICE, ALICE]
        assert await scene.pull() == []
        await asyncio.sleep(DAY_S)
        assert scene.requests == []
        assert not any(node.keys for node in scene.cluster.nodes.values())
        assert await scene.pull() == [None, "token", ANONYMOUS, ANONYMOUS]

    run(story(Scene()))


@pytest.mark.parametrize("has_expired", [False, True])
def test_a_manifest_that_waited_in_the_runtimes_queue_is_reported_with_its_lookups_token(has_expired):
    claims = base64.urlsafe_b64encode(b'{"exp": %d}' % (time.time() + (-1 if has_expired else 3600))).decode()
    token = f"Bearer e30.{claims}.signature"

    async def story(scene):
        scene.allowed.add(token)
        scene.agents[0].resolved(scene.manifests(token)[0])
        await asyncio.sleep(120)
        assert (await scene.pull(nodes=1, count=1))[-1] == (ANONYMOUS if has_expired else token)

    run(story(Scene()))


def test_a_lookups_login_that_was_refused_is_not_sent_again():
    async def story(scene):
        scene.agents[0].resolved(scene.manifests("Basic wrong")[0])
        assert await scene.pull(nodes=1, count=1) == ["Basic wrong"]
        assert await scene.pull(nodes=1, count=1) == [None, "token", ANONYMOUS]

    run(story(Scene()))


def test_a_refused_anonymous_report_is_not_repeated_and_does_not_stop_one_with_credentials():
    async def story(scene):
        scene.allowed = {ALICE}
        assert await scene.pull() == [None, "token", ANONYMOUS]
        assert scene.refused == [(scene.manifests()[0].digest, 401)]
        assert await scene.pull() == []
        assert await scene.pull("Basic wrong", nodes=1) == ["Basic wrong"]
        assert await scene.pull(ALICE) == [ALICE, ALICE]

    run(story(Scene()))


@pytest.mark.parametrize(
    ("registry", "status", "count"), [("harbor.test", 404, 1), ("docker.io", 404, 0), ("docker.io", 403, 1)]
)
def test_a_refusal_is_passed_on_unless_docker_hub_was_spared(registry, status, count):
    async def story(scene):
        scene.open = scene.open_without_hub = AsyncMock(side_effect=RefusedError(status))
        scene.has_only_hub = lambda _: False
        await scene.pull(nodes=1, count=1)
        assert len(scene.refused) == count

    run(story(Scene(registry)))


@pytest.mark.parametrize("authorization", [None, ALICE])
@pytest.mark.parametrize(("failure", "requests"), [("503", 1), ("hang", 1), ("outage", 0)])
def test_only_the_next_pull_repeats_a_failed_report(failure, requests, authorization):
    async def story(scene):
        scene.failure = failure
        assert len(await scene.pull(authorization, nodes=1)) == requests
        assert scene.refused == []
        scene.failure = ""
        assert (await scene.pull(authorization))[-2:] == [authorization or ANONYMOUS] * 2

    run(story(Scene()))


@pytest.mark.parametrize(
    ("registry", "rule", "is_on"),
    [
        ("registry-1.docker.io", None, False),
        ("docker.io", None, False),
        ("docker.io", True, True),
        ("harbor.test", None, True),
        ("harbor.test", False, False),
    ],
)
def test_reports_are_off_for_docker_hub_and_a_rule_changes_either_default(registry, rule, is_on):
    assert bool(run(Scene(registry, rule).pull(ALICE))) == is_on


def test_pending_reports_and_keys_are_limited():
    async def story(scene):
        assert len(await scene.pull(ALICE, nodes=1, count=2 * WAITING_MAX)) == WAITING_MAX
        for request in scene.manifests(count=2 * KEYS_MAX):
            scene.agents[0].downloaded(request)
        assert len(scene.cluster.nodes["0"].keys) == KEYS_MAX

    run(story(Scene()))


@pytest.mark.parametrize("is_half_used", [False, True])
def test_a_spare_copy_is_not_reported_with_the_pods_half_of_a_pull_limit(is_half_used):
    async def story(scene):
        scene.pull_limits = SimpleNamespace(is_half_used=lambda _: is_half_used)
        scene.agents[0].served(replace(scene.manifests(ALICE)[0], user_agent=OWN_CLIENT))
        return await scene.pull(nodes=0)

    assert run(story(Scene())) == ([] if is_half_used else [ALICE])
