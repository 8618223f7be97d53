"""The workloads' pod and whole agents, between the objects of a cluster and a registry with several teams."""

import asyncio
import base64
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from mirror.admin.api.pull_secrets import pull_secrets_route
from mirror.admin.coverage.missing_grants import MissingGrant
from mirror.app.coverage import missing_grants
from mirror.app.prefetch import create_job_logins
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch.cover.secret_findings import WORKLOADS_MAX, SecretFinding, SecretFindings, SecretProblem
from mirror.prefetch.cover.workload_images import RESOURCES, WorkloadImages
from mirror.prefetch.cover.workload_list import WorkloadList, WorkloadListError
from mirror.prefetch.cover.workload_pulls import ACCOUNTS, PODS, WorkloadPull, WorkloadPulls
from mirror.prefetch.cover.workload_secrets import AgentAnswer, Pair, WorkloadSecrets, read_secret
from mirror.prefetch.pullers import PullFailedError
from mirror.pull.access.guesses import GUESSES_MAX
from mirror.pull.access.password_checks import AT_ONCE, REFUSALS_MAX, SETTLE_S
from mirror.upstream.challenge import basic_header
from tests.support.teams import BLUE, CORP, RED, Teams, play
from tests.support.workloads import cron_job, replica_set, template, workload
from tests.unit.prefetch.passwords import NEW, count_passwords, name_of, starts_in_outage, stored

WRONG = basic_header("red", "mistyped")
all_styles = pytest.mark.parametrize("style", ["tokens", "basic", "hides", "lenient"])
DAY_S = 4000
"""Simulating whole days would take most of these tests' time."""


@pytest.fixture(autouse=True)
def _short_days(monkeypatch):
    monkeypatch.setattr("mirror.pull.access.password_checks.STORED_S", DAY_S)


class Pod:
    """The workloads' pod on the node `a`. `secrets` has the passwords by namespace and name."""

    def __init__(self, teams: Teams, asker="pod"):
        self.teams, self.asker, self.secrets, self.pulls, self.has_agent = teams, asker, {}, [], True
        self.checker = WorkloadSecrets(["regcred", "vendor"], self.ask)

    def add(self, namespace, image, password=None, secret="regcred"):
        if password:
            self.secrets[namespace, secret] = password
        self.pulls.append(
            WorkloadPull(namespace, f"deployment/app{len(self.pulls)}", name_of(image), (secret,) if secret else ())
        )

    async def ask(self, pairs, retired, asking_s):
        if not self.has_agent:
            raise OSError("no agent answers")
        sources = self.teams.nodes["a"].sources
        body = json.dumps({"asker": self.asker, "asking_s": asking_s, "pairs": pairs, "retired": retired}).encode()
        route = pull_secrets_route(sources.passwords, sources.lent, "a")
        response = await route.endpoint(SimpleNamespace(body=lambda: asyncio.sleep(0, body)))
        return AgentAnswer(**json.loads(response.body))

    async def round(self):
        """Return each failing namespace's problem, after a round whose list has reached all agents."""
        secrets = {key: {CORP: {"auth": each.removeprefix("Basic ")}} for key, each in self.secrets.items()}
        text = replace(WorkloadList(), secrets=await self.checker.check(self.pulls, secrets)).text()
        assert not any(each.removeprefix("Basic ") in text for each in self.secrets.values())
        listed = WorkloadList.parse(text.encode())
        for node in self.teams.nodes.values():
            node.sources.listed.workloads = listed
        await asyncio.sleep(45)
        return {each.namespace: each.problem for each in listed.secrets.failures}


async def cause(teams, image):
    node = teams.nodes["c"]
    found = replace(missing_grants(node.agent, node.sources), has_containerd=True)
    return await found.cause(image.repository, image.digest, name_of(image))


@all_styles
def test_each_workload_is_judged_by_its_own_secret_and_the_verdict_is_what_its_pod_gets(style):
    async def scene(teams: Teams):
        shared = await stored(teams, "common/runtime:1", RED, BLUE)
        own = await stored(teams, "red/app:1", RED)
        public = await stored(teams, "lib/web:1", None)
        pod = Pod(teams)
        pod.add("shop", own, RED)
        pod.add("ml", shared, BLUE)
        pod.add("web", public, secret=None)
        assert not await starts_in_outage(teams, shared, BLUE)
        assert await pod.round() == {}
        assert await starts_in_outage(teams, shared, BLUE)
        assert [await cause(teams, each) for each in (shared, own, public)] == [None] * 3

        pod.add("thief", own, BLUE)
        pod.add("typo", shared, WRONG)
        pod.add("lost", shared)
        pod.add("bare", shared, secret=None)
        pod.add("unlisted", shared, secret="other")
        assert await pod.round() == {
            "thief": "secret_refused",
            "typo": "secret_refused",
            "lost": "secret_missing",
            "bare": "no_secret",
            "unlisted": "secret_unreadable",
        }
        assert [await cause(teams, each) for each in (shared, own)] == [MissingGrant.SECRET_REFUSED] * 2
        assert not await starts_in_outage(teams, own, BLUE)
        assert await starts_in_outage(teams, shared, BLUE)

    play(scene, style)


def test_in_a_pod_a_password_that_has_worked_proves_nothing_without_the_secrets(monkeypatch):
    async def scene(teams: Teams):
        image = await stored(teams, "red/app:1", RED)
        await asyncio.sleep(60)
        assert await cause(teams, image) is None
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
        assert await cause(teams, image) is MissingGrant.SECRETS_UNKNOWN

    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    play(scene)


@pytest.mark.parametrize("style", ["tokens", "basic"])
def test_a_dead_password_is_sent_once_a_day_and_a_good_one_once_for_each_repository(style):
    async def scene(teams: Teams):
        pod = Pod(teams)
        for number in range(12):
            for tag in "12":
                image = teams.registry.push(f"red/app{number}:{tag}", tag.encode(), readers=[RED])
                pod.add("typo", image, WRONG)
                pod.add("shop", image, RED)
        for day in range(2):
            teams.registry.log.clear()
            sent = count_passwords(teams)
            for _ in range(3):
                assert await pod.round() == {"typo": "secret_refused"}
                await asyncio.sleep(DAY_S / 4)
            assert sent[WRONG] == 1
            assert 12 <= teams.registry.count("HEAD", "/manifests/") <= (12 if day else 24)
            await asyncio.sleep(DAY_S / 4)

    play(scene, style, names="a")


@all_styles
def test_a_rotation_ends_the_old_grant_but_not_in_an_outage_and_not_while_a_workload_has_it(style):
    async def scene(teams: Teams):
        image = await stored(teams, "red/app:1", RED, NEW)
        pod = Pod(teams)
        pod.add("shop", image, RED)
        pod.add("staging", image, RED)
        await pod.round()
        teams.registry.trouble = "errors"
        pod.secrets = dict.fromkeys(pod.secrets, NEW)
        assert await pod.round() == {"shop": "secret_unanswered", "staging": "secret_unanswered"}
        assert await starts_in_outage(teams, image, RED)
        await asyncio.sleep(SETTLE_S)
        pod.secrets["staging", "regcred"] = RED
        assert await pod.round() == {}
        assert [await starts_in_outage(teams, image, each) for each in (RED, NEW)] == [True, True]
        pod.secrets["staging", "regcred"] = NEW
        assert await pod.round() == {}
        assert [await starts_in_outage(teams, image, each) for each in (RED, NEW)] == [False, True]
        assert teams.nodes["a"].sources.lent.get(image.repository) != RED
        pod.secrets["staging", "regcred"] = RED
        assert await pod.round() == {}
        assert await starts_in_outage(teams, image, RED)

    play(scene, style)


def test_a_password_that_every_login_accepts_and_no_repository_does_is_given_up():
    async def scene(teams: Teams):
        pod = Pod(teams)
        for number in range(20):
            pod.add("typo", teams.registry.push(f"red/app{number}:1", readers=[RED]), WRONG)
        sent = count_passwords(teams)
        for _ in range(3):
            assert await pod.round() == {"typo": "secret_refused"}
        assert sent[WRONG] <= REFUSALS_MAX + AT_ONCE

    play(scene, "lenient", names="a")


def test_an_image_that_is_pushed_after_its_workload_passes_within_minutes():
    async def scene(teams: Teams):
        early = replace(teams.registry.push("red/app:1", readers=[RED]), tag="2")
        pod = Pod(teams)
        pod.add("shop", early, RED)
        assert await pod.round() == {"shop": "secret_refused"}
        teams.registry.push("red/app:2", readers=[RED])
        await asyncio.sleep(SETTLE_S)
        assert await pod.round() == {}

    play(scene, names="a")


def test_a_grant_that_a_pull_has_ended_is_missed_in_an_outage():
    async def scene(teams: Teams):
        image = await stored(teams, "red/app:1", RED, BLUE)
        pod = Pod(teams)
        pod.add("shop", image, RED)
        assert await pod.round() == {}
        teams.registry.readers["red/app"].remove(RED)
        assert not await teams.pull("b", image, RED)
        teams.registry.trouble = "errors"
        assert await pod.round() == {"shop": "secret_unanswered"}

    play(scene)


def test_a_pod_that_ends_leaves_the_grant_of_its_secret():
    async def scene(teams: Teams):
        image = await stored(teams, "red/app:1", RED)
        pod = Pod(teams)
        pod.add("ci", image, RED)
        await pod.round()
        pod.pulls.clear()
        await pod.round()
        assert await starts_in_outage(teams, image, RED)

    play(scene)


def test_a_revoked_password_loses_its_grant_within_a_day_and_at_once_if_a_copy_fails_with_it():
    async def scene(teams: Teams):
        red = await stored(teams, "red/app:1", RED)
        blue = await stored(teams, "blue/app:1", BLUE)
        pod = Pod(teams)
        pod.add("red", red, RED)
        pod.add("blue", blue, BLUE)
        await pod.round()
        node = teams.nodes["a"]
        lent = node.sources.lent
        assert (lent.get(red.repository), lent.take_new()) == (RED, {red.repository, blue.repository})
        teams.registry.readers = {"red/app": set(), "blue/app": set()}
        with pytest.raises(PullFailedError):  # noqa: PT012 (the block is the job)
            async with create_job_logins(node.agent, node.sources.upstream).open(
                red.repository, None, "", lent
            ) as login:
                assert login.has_password
                raise PullFailedError("refused", obstacle=Obstacle.REFUSED)
        assert lent.get(red.repository) is None
        assert await pod.round() == {"red": "secret_refused"}
        await asyncio.sleep(DAY_S)
        assert await pod.round() == {"red": "secret_refused", "blue": "secret_refused"}
        assert not await starts_in_outage(teams, blue, BLUE)
        assert (lent.get(red.repository), lent.get(blue.repository)) == (None, None)

    play(scene)


def test_a_new_pod_repeats_a_refused_request_and_one_without_an_agent_says_so():
    async def scene(teams: Teams):
        image = await stored(teams, "red/app:1", RED)
        teams.registry.push("blue/app:1", readers=[BLUE])
        pod = Pod(teams)
        pod.add("ml", image, BLUE)
        pod.has_agent = False
        assert (await pod.round(), pod.checker.failure) == ({"ml": "secret_not_sent"}, "no agent answers")
        pod.has_agent = True
        assert await pod.round() == {"ml": "secret_refused"}
        teams.registry.readers["red/app"].add(BLUE)
        assert await pod.round() == {"ml": "secret_refused"}
        pod.asker = "the next pod"
        assert await pod.round() == {}
        pod.has_agent = False
        assert await pod.round() == {}

    play(scene)


@pytest.mark.parametrize("asking_s", [0, 40])
def test_the_route_limits_guesses_in_an_outage_and_locks_no_pod_out(asking_s):
    async def scene(teams: Teams):
        image = await stored(teams, "red/app:1", RED)
        teams.registry.trouble = "errors"
        guesses = [basic_header("red", str(number)) for number in range(GUESSES_MAX + 10)]
        answer = await Pod(teams).ask([Pair(name_of(image), each) for each in (*guesses, RED)], [], asking_s)
        assert set(answer.verdicts) == {"unanswered"}
        assert await teams.client("a", RED).get(image.repository, "manifests", image.digest, "HEAD")

    play(scene)


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"asker": 1, "asking_s": "x"}', b'{"asker":1,"asking_s":1,"pairs":[1]}']
)
async def test_a_malformed_request_gets_400(body):
    response = await pull_secrets_route(None, None, "a").endpoint(SimpleNamespace(body=lambda: asyncio.sleep(0, body)))
    assert response.status_code == 400


# Which secrets a workload has.


def pulls_of(*objects):
    kinds = {each.name: each for each in (*RESOURCES, PODS, ACCOUNTS)}
    images, pulls = WorkloadImages(), WorkloadPulls()
    for each in objects:
        resource = kinds[f"{each['kind'].lower()}s"]
        each["metadata"]["namespace"] = "team"
        pulls.add(resource, each)
        if resource in RESOURCES:
            images.add(resource, each)
    return {(each.workload, each.image, each.secrets, each.added) for each in pulls.pulls(images.as_list(0))}


def named(*secrets):
    return [{"name": each} for each in secrets]


def running(name, image, *secrets, owner=None, created="1"):
    owners = [{"kind": owner[0], "name": owner[1], "controller": True}] if owner else []
    metadata = {"name": name, "ownerReferences": owners, "creationTimestamp": created}
    return {"kind": "Pod", "metadata": metadata, "spec": template(image, imagePullSecrets=named(*secrets))["spec"]}


def test_a_templates_secrets_replace_its_accounts_and_the_newest_pod_shows_what_a_webhook_adds():
    assert pulls_of(
        {"kind": "ServiceAccount", "metadata": {"name": "default"}, "imagePullSecrets": named("account")},
        workload("Deployment", "own", template("r.test/a:1", imagePullSecrets=named("own"))),
        cron_job("nightly", "r.test/b:1"),
        workload("Deployment", "hooked", template("r.test/c:1", serviceAccountName="default")),
        running("old", "r.test/c:1", "gone", owner=("ReplicaSet", "hooked-1")),
        running("new", "r.test/c:1", "added", owner=("ReplicaSet", "hooked-2"), created="2"),
        running("bare", "r.test/d:1", "bare"),
        running("db-0", "r.test/e:1", "custom", owner=("Cluster", "db")),
        cron_job("sibling", "r.test/c:1"),
        running("once", "r.test/a:1", "other", owner=("Job", "migrate")),
    ) == {
        ("deployment/own", "r.test/a:1", ("own",), ()),
        ("cronjob/nightly", "r.test/b:1", ("account",), ()),
        ("deployment/hooked", "r.test/c:1", ("account",), ("added",)),
        ("pod/bare", "r.test/d:1", ("bare",), ()),
        ("cronjob/sibling", "r.test/c:1", ("account",), ()),
        ("job/migrate", "r.test/a:1", ("other",), ()),
        ("cluster/db", "r.test/e:1", ("custom",), ()),
    }


def test_the_last_revisions_are_asked_for_but_only_a_current_one_can_fail():
    revisions = [replica_set("shop", number, f"r.test/a:{number}") for number in range(1, 5)]
    earlier = {("", f"r.test/a:{number}", (), ()) for number in (2, 3)}
    assert pulls_of(*revisions) == {("deployment/shop", "r.test/a:4", (), ()), *earlier}
    owner = workload("Deployment", "shop", template("r.test/a:4"))
    assert pulls_of(*revisions, owner) == {
        ("deployment/shop", "r.test/a:4", (), ()),
        ("", "r.test/a:4", (), ()),
        *earlier,
    }


@pytest.mark.parametrize(
    ("kind", "key", "content", "hosts"),
    [
        ("kubernetes.io/dockerconfigjson", ".dockerconfigjson", b'{"auths": {"r.test": {}}}', ["r.test"]),
        ("kubernetes.io/dockercfg", ".dockercfg", b'{"r.test": {}}', ["r.test"]),
        ("Opaque", ".dockerconfigjson", b'{"auths": {"r.test": {}}}', []),
        ("kubernetes.io/dockerconfigjson", ".dockerconfigjson", b'{"auths": [[1, 2]]}', []),
        ("kubernetes.io/dockerconfigjson", ".dockerconfigjson", b"\xff{", []),
        ("kubernetes.io/dockerconfigjson", ".dockerconfigjson", b"[" * 100_000, []),
    ],
    ids=["json", "old", "opaque", "shape", "bytes", "deep"],
)
def test_a_secret_is_read_as_the_kubelet_does(kind, key, content, hosts):
    assert list(read_secret({"type": kind, "data": {key: base64.b64encode(content).decode()}})) == hosts


def test_thousands_of_failures_fit_into_the_list_and_all_their_images_fail():
    names = [f"r.test/app:{number}" for number in range(4000)]
    failures = [
        (SecretFinding(SecretProblem.REFUSED, "n" * 63, f"{each}{'w' * 253}", "\x1b" * 999), each) for each in names
    ]
    failures += [
        (SecretFinding(SecretProblem.REFUSED, "a", f"w{each}", ""), name) for each in range(400) for name in names[:200]
    ]
    listed = replace(WorkloadList.of(names, (), 1), secrets=SecretFindings.of(["regcred"], "a", [], failures))
    read = WorkloadList.parse(listed.text().encode())
    assert (read, len(read.secrets.failures)) == (listed, WORKLOADS_MAX)
    assert all(map(read.secrets.of_image, names))
    assert "\\u001b" not in listed.text()


@pytest.mark.parametrize(
    "secrets", [1, {}, {"names": "", "node": "", "accepted": 1, "failures": []}, {"failures": [[1]]}]
)
def test_malformed_findings_make_the_list_invalid(secrets):
    with pytest.raises(WorkloadListError):
        WorkloadList.parse(json.dumps({"current": [], "secrets": secrets}).encode())
