"""The check, `doctor` and the alert's metric say when the cover by spare copies is incomplete or lost."""

import textwrap
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from mirror.admin.api.client import NoAgentError
from mirror.admin.coverage.alerting import REPORTS_MIN
from mirror.admin.coverage.missing_grants import UNCERTAIN, MissingGrant
from mirror.admin.coverage.pull_tests import PullTestOutcome
from mirror.admin.doctor.findings import Level
from mirror.admin.doctor.running_images import check_running_images
from mirror.commands.await_cover import await_cover
from mirror.commands.running_images import FIRST_PULL
from mirror.core.oci import parse_image_name
from mirror.p2p.cluster.copy_obstacles import ANY_IMAGE, Obstacle
from mirror.p2p.cluster.keys import OUTAGE_GROUP, UseFlag, agent_image_key
from mirror.prefetch.cover.first_copies import FULL_NODES_MAX
from mirror.prefetch.cover.secret_findings import SecretFinding, SecretFindings, SecretProblem
from mirror.prefetch.cover.workload_list import WorkloadList
from mirror.pull.policy import Policy, RegistryPolicy
from tests.support.running_images import AMD, ARM
from tests.support.source_files import ROOT

APP, JOB, COPIES = "r.test/app:2", "r.test/job:1", UseFlag.COPIES.value


@pytest.fixture
def scene(scene, tmp_path, monkeypatch):
    """This node is the lasting one, and a worker runs `scene.app`. No spare copy exists yet."""
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setattr("mirror.admin.coverage.report.CPU_SHARE_MAX", float("inf"))
    monkeypatch.setattr("mirror.admin.coverage.report.JOINING_S", 0)
    monkeypatch.setattr("mirror.commands.await_cover.INTERVAL_S", 0)
    scene.configure(prefetch_copies=2, prefetch_copies_nodes=("me",), prefetch_workloads_file=tmp_path / "list")
    scene.list_workloads([APP])
    scene.app = scene.build(APP)
    scene.node.add(COPIES)
    scene.add("worker", [COPIES, *scene.app.running()])
    scene.copy = lambda image: scene.node.add_all(stored(image))
    return scene


def stored(image):
    return [image.tag(), *image.objects[AMD]]


async def alerted(scene):
    for _ in range(REPORTS_MIN):
        await scene.coverage.watch()
    return {reason for reason, count in scene.gaps.items() if count}


async def doctor(scene):
    findings = check_running_images(SimpleNamespace(running=await scene.coverage.answer({"summary": ""})))
    return {each.level: f"{each.what} {each.why} {each.remedy}" for each in findings if each.level is not Level.OK}


async def test_the_first_copies_are_announced_without_advice_to_turn_them_on(scene):
    scene.list_workloads([APP, JOB])
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, "spare copies of 2 are being made" in out) == (1, True)
    assert "prefetch" not in out
    [(level, text)] = (await doctor(scene)).items()
    assert (level, "--wait" in text) == (Level.HINT, True)


@pytest.mark.parametrize(("outage", "is_hindered"), [(b"down r.test", True), (b"down other.test", False)])
async def test_only_a_first_copy_is_not_being_made_while_its_registry_is_down(scene, outage, is_hindered):
    scene.list_workloads([APP, JOB])
    scene.add("witness", [OUTAGE_GROUP + outage])
    report = await scene.report()
    assert {row["name"]: row["copying"] for row in report["images"]} == {APP: True, JOB: not is_hindered}
    assert report["result"] == ("not_covered" if is_hindered else "copying")
    _, out, _ = await scene.run("images", "--at-risk")
    assert ("needs r.test, which fails on witness" in out) == is_hindered


@pytest.mark.slow
@pytest.mark.parametrize(
    ("obstacle", "text"), [(Obstacle.NO_SPACE, "no space for a copy on me"), (Obstacle.FAILED, "has failed on me")]
)
async def test_an_image_that_the_lasting_node_cannot_copy_is_named_until_it_is_there(scene, obstacle, text):
    scene.add("second-worker", [COPIES, *scene.app.running()])
    scene.node.add(obstacle.key(scene.app.use.digest))
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, text in out, "being made" in out) == (1, True, False)
    assert APP in (await doctor(scene))[Level.WARNING]
    assert await alerted(scene) == {"no_lasting_copy"}
    scene.copy(scene.app)
    assert ((await scene.run("images", "--at-risk"))[0], await doctor(scene), await alerted(scene)) == (0, {}, set())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "gap", "code", "text"),
    [
        (lambda s: s.configure(prefetch_copies_nodes=("gone-*",)), "no_lasting_node", 1, "prefetch_copies_nodes"),
        (lambda s: s.add("small", [Obstacle.NO_SPACE.key(ANY_IMAGE)]), "no_space", 0, "do not fit on small"),
        (lambda s: s.list_workloads(age_s=3 * 3600), "list_stale", 3, "3 hours ago"),
        (lambda s: s.list_workloads(cut=7), "list_cut", 3, "lacks 7"),
        (lambda s: s.list_workloads(["${IMAGE}"]), "malformed_name", 0, "'${IMAGE}'"),
        (lambda s: s.settings.prefetch_workloads_file.write_text("{"), "list_missing", 3, "not JSON"),
        (lambda s: s.settings.prefetch_workloads_file.unlink(), "list_missing", 3, "has not arrived."),
    ],
)
async def test_each_gap_reaches_the_check_doctor_and_the_metric(scene, monkeypatch, *, cause, gap, code, text):
    monkeypatch.setattr("mirror.admin.coverage.gaps.FIRST_LIST_S_MAX", 0)
    scene.copy(scene.app)
    cause(scene)
    result, out, _ = await scene.run("images", "--at-risk")
    assert (result, text in out, await alerted(scene)) == (code, True, {gap})
    assert text in (await doctor(scene))[Level.HINT if gap == "malformed_name" else Level.WARNING]


async def test_an_image_that_fits_on_none_of_many_nodes_is_not_being_copied(scene):
    scene.list_workloads([JOB])
    for number in range(FULL_NODES_MAX):
        scene.add(f"full-{number}", [COPIES, Obstacle.NO_SPACE.key(JOB)])
    assert JOB in (await doctor(scene))[Level.WARNING]


async def test_endless_rollouts_are_no_gap_although_some_copy_is_always_missing(scene):
    copying = [scene.app]
    for number in range(3 * REPORTS_MIN):
        copying.append(scene.build(f"r.test/app:build-{number}"))
        scene.add(f"worker-{number}", copying[-1].running())
        await scene.coverage.watch()
        assert ((await scene.report())["no_lasting_copy"], sum(scene.gaps.values())) == (2, 0)
        scene.copy(copying.pop(0))


@pytest.mark.parametrize("cause", sorted(set(MissingGrant) - UNCERTAIN))
async def test_a_missing_grant_fails_the_check_and_raises_a_warning_and_the_alert(scene, cause):
    scene.copy(scene.app)
    scene.without_cover = {"r.test"}
    scene.missing_grant = cause
    reason, remedy = cause.describe("r.test", scene.policy)
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, reason in out, remedy in out) == (1, True, True)
    assert remedy in (await doctor(scene))[Level.WARNING]
    assert await alerted(scene) == {"no_grant"}


@pytest.mark.parametrize("cause", sorted(UNCERTAIN))
async def test_an_unknown_pull_secret_gives_exit_code_3_and_no_alert_and_hides_no_missing_copy(scene, cause):
    scene.without_cover = {"r.test"}
    scene.missing_grant = cause
    assert (await scene.run("images", "--at-risk"))[0] == 1
    assert await alerted(scene) == {"no_lasting_copy"}
    scene.copy(scene.app)
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, cause.describe("r.test", scene.policy)[1] in out) == (3, True)
    assert "0 of 1 running images can be pulled without their registry; the pull secrets of 1 are not checked" in out
    assert await alerted(scene) == set()
    assert scene.result == "incomplete"
    scene.outcomes["worker"] = PullTestOutcome.BYPASSED
    assert (await scene.run("images", "--at-risk"))[0] == 1


def list_findings(scene, images, failures=(), accepted=(), node="me"):
    repositories = [parse_image_name(each)[0] for each in accepted]
    secrets = SecretFindings.of(["regcred"], node, repositories, failures)
    listed = replace(WorkloadList.of(images, (), int(time.time())), secrets=secrets)
    scene.settings.prefetch_workloads_file.write_text(listed.text())


async def test_the_workloads_with_a_refused_secret_are_named_together_also_if_their_image_has_no_copy(scene):
    scene.copy(scene.app)
    scene.without_cover = {"r.test"}
    scene.missing_grant = MissingGrant.SECRET_REFUSED
    scene.node.add_all([Obstacle.REFUSED.key(JOB), Obstacle.FAILED.key(JOB)])
    web = SecretFinding(SecretProblem.REFUSED, "shop", "deployment/web", "regcred")
    nightly = SecretFinding(SecretProblem.REFUSED, "ml", "cronjob/nightly", "vendor")
    list_findings(scene, [APP, JOB], [(web, APP), (nightly, JOB)])
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, out.count("refuses the pull secret of these workloads")) == (1, 1)
    assert (
        "  cronjob/nightly in ml: the registry refuses the secret vendor\n"
        "  deployment/web in shop: the registry refuses the secret regcred\n"
        "  > Correct the secret"
    ) in out
    assert await alerted(scene) == {"no_grant", "unservable_listed_image"}


@pytest.mark.parametrize(("lender", "is_copying"), [("worker", True), ("me", False), ("gone", False)])
async def test_a_refusal_ends_the_wait_for_a_first_copy_only_if_the_password_has_failed_too(scene, lender, is_copying):
    scene.copy(scene.app)
    scene.node.add_all([Obstacle.REFUSED.key(JOB), Obstacle.FAILED.key(JOB)])
    list_findings(scene, [APP, JOB], accepted=[JOB], node=lender)
    assert bool((await scene.report())["copying"]) is is_copying


async def test_a_list_from_before_a_change_of_the_secrets_names_is_awaited(scene, monkeypatch):
    scene.copy(scene.app)
    list_findings(scene, [APP])
    for names, gaps in ("regcred", []), ("regcred,vendor", ["list_missing"]):
        monkeypatch.setenv("CHART_WORKLOAD_SECRETS", names)
        assert [each["gap"] for each in (await scene.report())["gaps"]] == gaps


async def test_in_a_pod_the_check_prints_the_manuals_command_for_a_first_pull(scene, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    scene.copy(scene.app)
    scene.without_cover = {"r.test"}
    _, out, _ = await scene.run("images", "--at-risk")
    assert "prefetch.workloadSecrets" in out
    assert textwrap.indent(FIRST_PULL, "    ") in out
    assert FIRST_PULL in (ROOT / "docs/guides/private-images.md").read_text()


async def test_a_deleted_image_is_at_risk_only_if_a_current_workload_needs_it(scene):
    scene.copy(scene.app)
    scene.node.add(Obstacle.DELETED.key(JOB))
    scene.list_workloads(earlier=[JOB])
    code, out, _ = await scene.run("images", "--at-risk", "--wait")
    assert (code, f"not checked: {JOB}" in out, await doctor(scene), await alerted(scene)) == (0, True, {}, set())
    scene.list_workloads([JOB])
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, "registry does not have" in out, await alerted(scene)) == (1, True, {"unservable_listed_image"})


@pytest.mark.slow
@pytest.mark.parametrize(("pattern", "code"), [("job", 0), ("job:1", 0), ("*:1", 1)])
async def test_a_placeholder_stops_counting_only_if_a_rule_excludes_it_by_name(scene, pattern, code):
    scene.copy(scene.app)
    scene.list_workloads([JOB])
    scene.node.add(Obstacle.FAILED.key(JOB))
    assert "add it to the rule `exclude`" in (await scene.run("images", "--at-risk"))[1]
    assert await alerted(scene) == {"unservable_listed_image"}
    scene.policy = Policy({"r.test": RegistryPolicy(exclude=(pattern,))})
    result, out, _ = await scene.run("images", "--at-risk", "--wait")
    assert (result, f"not checked: {JOB}" in out, await alerted(scene)) == (code, not code, set())


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["a" * 240 + ":" + "t" * 128, "r" * 300 + ".test/a", "[::1]:1/a", "r.test:0/a", "a@sha512:" + "0" * 128]
)
async def test_an_odd_name_in_a_workload_is_reported_and_does_not_end_the_watcher(scene, name):
    scene.copy(scene.app)
    scene.list_workloads([name])
    await scene.coverage.watch()
    report = await scene.report()
    assert report["listed"] + len(report["gaps"]) == 1


async def test_a_pushed_image_needs_a_lasting_copy_but_the_agents_image_and_other_platforms_do_not(scene):
    pushed, agent, job = map(scene.build, ("push.test/a:1", "r.test/skvaller:1", JOB))
    scene.pushed[pushed.use.image] = pushed.objects[AMD]
    scene.add("a", [*pushed.running(), *stored(agent), agent_image_key(agent.use.digest), *stored(job)])
    scene.add("arm", [COPIES, Obstacle.OTHER_PLATFORM.key(JOB)], ARM)
    scene.list_workloads([agent.use.image, JOB])
    scene.copy(scene.app)
    scene.copy(job)
    assert ((await scene.run("images", "--at-risk", "--wait"))[0], await alerted(scene)) == (1, {"no_lasting_copy"})
    scene.copy(pushed)
    assert ((await scene.run("images", "--at-risk", "--wait"))[0], await alerted(scene)) == (0, set())


@pytest.mark.parametrize("settings", [{"prefetch_copies": 0}, {"prefetch_copies_nodes": ("system-*",)}])
async def test_only_watchers_of_a_cluster_with_spare_copies_read_other_nodes_manifests(scene, settings):
    scene.configure(**settings)
    for name in ("system-1", "system-2"):
        scene.add(name, [COPIES])
    assert (await alerted(scene), scene.manifests.reads) == (set(), 0)


@pytest.mark.slow
async def test_two_thousand_listed_images_cost_one_reading_of_their_manifests(scene, monkeypatch):
    monkeypatch.setattr("mirror.admin.coverage.report.READ_S_MAX", 600)
    images = [scene.build(f"r.test/job-{number}:1") for number in range(2000)]
    scene.list_workloads([each.use.image for each in images])
    scene.add("holder", [key for each in images for key in stored(each)])
    await scene.coverage.watch()
    reads = scene.manifests.reads
    assert ((await scene.report())["covered"], scene.manifests.reads) == (2001, reads)


async def test_waiting_after_an_installation_ends_only_with_the_last_copy(scene):
    job, scene.is_alone = scene.build(JOB), True
    scene.copy(scene.app)
    scene.settings.prefetch_workloads_file.unlink()
    steps = [
        lambda: None,
        lambda: setattr(scene, "is_alone", False),
        lambda: scene.list_workloads([APP, JOB]),
        lambda: scene.copy(job),
        lambda: scene.add("second-worker", stored(job)),
        lambda: None,
    ]

    async def answer(query):
        steps.pop(0)()
        return await scene.coverage.answer(query)

    scene.answer = answer
    code, out, progress = await scene.run("images", "--at-risk", "--wait")
    assert (code, steps) == (0, [])
    assert out.endswith("\n2 of 2 running and workload images can be pulled without their registry.\n")
    assert f"Waiting for copies of {JOB}." in progress
    for line, text in zip(progress.splitlines(), ("joining", "not arrived yet", "1 of 2", "being made"), strict=True):
        assert text in line


@pytest.mark.slow
async def test_a_single_holder_passes_the_check_but_not_a_wait_for_its_second_copy(scene):
    scene.configure(prefetch_copies_nodes=())
    assert (await scene.run("images", "--at-risk"))[0] == 0
    code, _, error = await scene.run("images", "--at-risk", "--wait", "--timeout", "0.1")
    assert (code, "within --timeout" in error) == (3, True)


async def test_nothing_is_awaited_that_no_agent_will_copy(scene):
    assert (await scene.run("images", "--at-risk", "--wait", JOB))[::2] == (1, "")
    assert (await scene.run("images", "--wait"))[0] == 2


async def test_an_agent_that_is_starting_is_awaited_until_the_time_is_up(scene):
    scene.copy(scene.app)
    answers = [None, None, await scene.report(), report := await scene.report()]

    def ask():
        if answer := answers.pop(0):
            return answer
        raise NoAgentError("connection refused")

    with pytest.raises(NoAgentError):
        await_cover(ask, 0)
    assert await_cover(ask, 60) == (report, False)


async def test_restoring_uses_the_lasting_node_and_skips_names_that_only_a_workload_lists(scene):
    job, fetched = scene.build(JOB), []
    scene.list_workloads([APP, JOB])
    scene.fetch = lambda name, node: fetched.append((name, node)) or scene.copy(job if name == JOB else scene.app)
    code, out, _ = await scene.run("prefetch", "--restore")
    assert (code, "pass its name" in out, fetched) == (1, True, [(f"r.test/app@{scene.app.use.digest}", "me")])
    assert ((await scene.run("prefetch", "--restore", JOB))[0], fetched[1:]) == (0, [(JOB, "me")])


@pytest.mark.parametrize(("nodes", "code"), [("all", 1), ("worker", 0)])
async def test_a_restore_onto_a_worker_succeeds_only_if_the_operator_chose_it(scene, nodes, code):
    job = scene.build(JOB)
    scene.fetch = lambda _, node: "no space" if node == "me" else scene.add("holder", stored(job))
    result, out, _ = await scene.run("prefetch", "--restore", JOB, "--nodes", nodes)
    assert (result, "me: no space" in out, "No permanent node" in out) == (code, bool(code), bool(code))


async def test_the_alert_ends_with_its_gap_and_a_new_gap_counts_from_zero(scene):
    scene.copy(scene.app)
    scene.list_workloads([JOB])
    assert await alerted(scene) == {"unservable_listed_image"}
    for names in ([], [JOB]):
        scene.list_workloads(names)
        await scene.coverage.watch()
        assert not any(scene.gaps.values())


async def test_the_dashboard_gets_the_result_of_the_check(scene):
    for change, result in (
        (lambda: None, "copying"),
        (lambda: scene.node.add(Obstacle.FAILED.key(APP)), "not_covered"),
        (lambda: scene.copy(scene.app), "covered"),
        (lambda: scene.list_workloads(cut=1), "incomplete"),
        (lambda: scene.configure(prefetch_copies_nodes=("gone",)), "not_covered"),
        (lambda: scene.configure(prefetch_copies=0), None),
    ):
        change()
        await scene.coverage.watch()
        assert scene.result == result


@pytest.mark.parametrize(
    ("need", "code"),
    [
        (lambda s, job: None, 0),
        (lambda s, job: s.list_workloads(earlier=[JOB]), 0),
        (lambda s, job: s.list_workloads([JOB]), 1),
        (lambda s, job: s.list_workloads([f"r.test/job@{job.use.digest}"]), 1),
        (lambda s, job: s.add("busy", [job.use.key]), 1),
    ],
)
async def test_the_deleted_image_of_a_finished_job_fails_only_if_another_pod_needs_it(scene, need, code):
    job = scene.build(JOB)
    scene.copy(scene.app)
    scene.uses.tell([job.use], [job.use])
    scene.node.add_all([*stored(job)[:-1], Obstacle.DELETED.key(job.use.digest)])
    need(scene, job)
    result, out, _ = await scene.run("images", "--at-risk", "--wait")
    assert (result, ("does not have the image" if code else f"not checked: {JOB}") in out) == (code, True)
    assert bool(scene.exported[-1] or await alerted(scene)) == bool(code)


@pytest.mark.parametrize(
    ("origin", "obstacle", "code"),
    [
        ("guessed", Obstacle.DELETED, 0),
        ("guessed", Obstacle.REFUSED, 0),
        ("guessed", Obstacle.UNAVAILABLE, 0),
        ("guessed", Obstacle.NO_SPACE, 1),
        ("earlier", Obstacle.REFUSED, 1),
        ("current", Obstacle.OTHER_PLATFORM, 0),
    ],
)
async def test_a_listed_name_is_not_checked_if_no_pod_can_be_expected_to_pull_it(scene, origin, obstacle, code):
    scene.copy(scene.app)
    scene.list_workloads(**{origin: [JOB]})
    scene.node.add_all({obstacle.key(JOB), obstacle.general.key(JOB)})
    result, out, _ = await scene.run("images", "--at-risk")
    assert (result, f"not checked: {JOB}" in out, bool(await alerted(scene))) == (code, not code, bool(code))
    assert (await scene.run("images", "--at-risk", JOB))[0] == 1, "the operator asks about this very image"


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", list(Obstacle))
async def test_waiting_continues_only_for_an_obstacle_that_may_soon_go_by_itself(scene, obstacle):
    scene.copy(scene.app)
    scene.list_workloads([JOB])
    scene.add("arm", [COPIES, *{obstacle.key(JOB), obstacle.general.key(JOB)}], ARM)
    scene.add("user", scene.build("r.test/job:2").running(ARM), ARM)
    scene.node.add(Obstacle.OTHER_PLATFORM.key(JOB))  # otherwise this platform may still copy it
    _, _, progress = await scene.run("images", "--at-risk", "--wait", "--timeout", "0.1", JOB)
    assert ("within --timeout" in progress) == (obstacle in {Obstacle.UNAVAILABLE, Obstacle.PULL_LIMIT})


async def test_waiting_gives_up_on_a_setup_that_stays_wrong(scene, monkeypatch):
    monkeypatch.setattr("mirror.commands.await_cover.SETUP_S_MAX", 0.1)
    scene.copy(scene.app)
    scene.configure(prefetch_copies_nodes=("typo",))
    scene.add("podman-host", [], reports=False)
    code, out, progress = await scene.run("images", "--at-risk", "--wait")
    assert (code, "No node matches" in out, "within --timeout" in progress) == (1, True, False)


async def test_waiting_prints_at_once_and_only_once_what_it_cannot_cure(scene, capsys):
    scene.list_workloads([APP, JOB], cut=1)
    scene.node.add(Obstacle.REFUSED.key(JOB))
    copying = await scene.report()
    scene.copy(scene.app)
    answers = iter([copying, copying, await scene.report(), await scene.report()])
    printed = []

    def ask():
        printed.append(capsys.readouterr().err)
        return next(answers)

    await_cover(ask, 60)
    [remedy] = (row["remedy"] for row in copying["images"] if row["name"] == JOB)
    assert f"Waiting does not help {JOB}. No node is known to have the image.\n  > {remedy}\n" in printed[1]
    assert "Delete unused workloads" in printed[1]
    assert f"Waiting for copies of {APP}." in printed[1]
    assert not any(printed[2:])


async def test_waiting_does_not_end_with_a_cached_report_that_lacks_a_new_container(scene):
    scene.copy(scene.app)
    answers = [await scene.report()] * 3
    scene.add("late", (job := scene.build(JOB)).running())
    answers.append(await scene.report())
    scene.copy(job)
    answers += [await scene.report(), await scene.report()]
    assert await_cover(iter(answers).__next__, 60) == (answers[-1], False)


async def test_the_needed_space_counts_a_shared_layer_once_and_one_lasting_node_gets_a_hint(scene):
    scene.add("a", scene.manifests.combine(JOB, scene.app).running())
    scene.space = {"me": 5_000_000}
    out = (await scene.run("images", "--at-risk"))[1]
    assert "needs 3.0 kB. The permanent nodes allow 5.0 MB on me." in out
    assert "me is the only permanent node" in out
    scene.configure(prefetch_copies_nodes=("me", "worker"))
    scene.list_workloads(["r.test/unknown:1"])
    out = (await scene.run("images", "--at-risk"))[1]
    assert "needs at least 3.0 kB. The permanent nodes allow 5.0 MB on me, an unknown amount on 1 more." in out
    assert "only permanent node" not in out


@pytest.mark.parametrize("is_dangling", [False, True])
async def test_a_copy_is_complete_only_with_every_entry_for_its_platform(scene, is_dangling):
    job = scene.manifests.combine(JOB, scene.build(JOB), scene.build(JOB))
    scene.copy(scene.app)
    scene.list_workloads([JOB])
    *others, last = stored(job)
    scene.node.add_all(others)
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, "being made" in out) == (1, True)
    scene.node.add(Obstacle.DELETED.key(job.use.digest) if is_dangling else last)
    assert (await scene.run("images", "--at-risk"))[0] == 0


@pytest.mark.parametrize("is_listed", [False, True])
async def test_a_restore_warns_that_an_unlisted_image_does_not_last(scene, is_listed):
    scene.list_workloads([JOB] * is_listed)
    scene.fetch = lambda *_: scene.copy(scene.build(JOB))
    code, out, _ = await scene.run("prefetch", "--restore", JOB)
    assert (code, "Newer images displace a restored image" in out) == (0, not is_listed)


async def test_without_a_list_a_finished_pod_may_be_a_cronjobs(scene):
    job = scene.build(JOB)
    scene.configure(prefetch_workloads_file=None)
    scene.copy(scene.app)
    scene.uses.tell([job.use], [job.use])
    assert (await scene.run("images", "--at-risk"))[0] == 1


async def test_no_other_node_is_awaited_if_a_second_entry_does_not_fit(scene):
    job = scene.manifests.combine(JOB, scene.build(JOB), scene.build(JOB))
    scene.copy(scene.app)
    scene.list_workloads([JOB])
    scene.node.add_all(stored(job)[:-1])
    scene.node.add_all(each.key(job.use.digest) for each in (Obstacle.NO_SPACE, Obstacle.PIN_LIMIT))
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, "containerd_pin_bytes_max" in out, "being made" in out) == (1, True, False)


@pytest.mark.parametrize(("lasting", "text"), [("*", "being made"), ("me", f"No permanent node for {ARM}")])
async def test_an_image_is_checked_for_its_platform_although_its_repository_runs_on_another(scene, lasting, text):
    scene.configure(prefetch_copies_nodes=(lasting,))
    scene.copy(scene.app)
    scene.list_workloads([f"{APP}-arm"])
    scene.node.add(Obstacle.OTHER_PLATFORM.key(f"{APP}-arm"))
    scene.add("arm", [COPIES], ARM)
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, text in out) == (1, True)


@pytest.mark.parametrize("obstacle", [Obstacle.PULL_LIMIT, Obstacle.UNAVAILABLE])
async def test_a_guessed_tag_that_has_been_resolved_fails_the_check_until_it_has_a_copy(scene, obstacle):
    scene.copy(scene.app)
    scene.list_workloads(guessed=[JOB])
    scene.node.add_all([scene.build(JOB).tag(), obstacle.key(JOB), obstacle.general.key(JOB)])
    assert (await scene.run("images", "--at-risk"))[0] == 1
