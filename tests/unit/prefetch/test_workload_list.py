"""The format of the list of the workloads' images, and which images get onto it."""

import json
import random
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.prefetch.cover.workload_images import RESOURCES, WorkloadImages
from mirror.prefetch.cover.workload_list import (
    FILE_BYTES_MAX,
    NAMES_MAX,
    REFRESH_S,
    STALE_S,
    WorkloadList,
    WorkloadListError,
)
from tests.support.workloads import cron_job, replica_set, template, workload

HUB = "docker.io/library/"
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["image", "name"]), inner),
    max_leaves=4,
)


def list_of(*objects):
    images, resources = WorkloadImages(), {each.name: each for each in RESOURCES}
    for each in objects:
        images.add(resources[f"{each['kind'].lower()}s"], each)
    return images.as_list(0)


def names(*objects):
    listed = list_of(*objects)
    return tuple(" ".join(part).replace(HUB, "") for part in (listed.current, listed.earlier))


def test_init_containers_image_volumes_cronjobs_and_suspended_jobs_are_listed():
    pod = template("a:1", initContainers=[{"image": "b:1"}], volumes=[{"image": {"reference": "c:1"}}, {"name": "x"}])
    jobs = [workload("Job", "j", template(image), suspend=image == "e:1") for image in ("e:1", "over:1")]
    assert names(workload("Deployment", "d", pod, replicas=0), cron_job("c", "d:1"), *jobs) == (
        "a:1 b:1 c:1 d:1 e:1",
        "",
    )


@pytest.mark.parametrize("annotation", ["deployment.kubernetes.io/revision", "rollout.argoproj.io/revision"])
def test_each_owner_has_its_last_three_revisions_listed_in_whatever_order_they_arrive(annotation):
    revisions = [replica_set(owner, n, f"{owner}:{n}", annotation=annotation) for owner in "ab" for n in range(1, 12)]
    for seed in range(5):
        random.Random(seed).shuffle(revisions)
        assert names(*revisions) == ("a:11 b:11", "a:10 b:10 a:9 b:9")


def test_an_old_revision_that_still_has_pods_is_current():
    revisions = [replica_set("a", n, f"a:{n}", replicas=int(n == 1)) for n in range(1, 6)]
    assert names(*revisions) == ("a:1 a:5", "a:4 a:3")


def test_images_that_no_linux_node_pulls_through_the_mirror_are_left_out():
    def affinity(*systems):
        terms = [{"matchExpressions": [{"key": "kubernetes.io/os", "operator": "In", "values": [s]}]} for s in systems]
        return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}

    templates = [
        template("win:1", os={"name": "windows"}),
        template("win:2", nodeSelector={"kubernetes.io/os": "windows"}),
        template("win:3", affinity=affinity("windows")),
        template("both:1", affinity=affinity("windows", "linux")),
        template("auto", " ", initContainers=[{"image": "preloaded:1", "imagePullPolicy": "Never"}]),
        template("agent:1") | {"metadata": {"labels": {"app.kubernetes.io/name": "skvaller"}}},
    ]
    assert list_of(*(workload("DaemonSet", "d", each) for each in templates)) == WorkloadList((f"{HUB}both:1",))


def test_a_malformed_name_is_skipped_and_reported_as_short_plain_text():
    listed = WorkloadList.of(["${IMAGE}", "a:1", "\x1b[2J\n", "X" * 5000], [f"{HUB}a:1"], 0)
    assert listed == WorkloadList((f"{HUB}a:1",), malformed=("${IMAGE}", "?[2J?", "X" * 100))


@pytest.mark.slow
def test_the_oldest_revisions_are_cut_first():
    owners = NAMES_MAX // 2 - 1
    listed = list_of(*(replica_set(f"a{owner}", n, f"a{owner}:{n}") for owner in range(owners) for n in (1, 2, 3)))
    assert (len(listed.current), listed.cut) == (owners, owners - 2)
    assert [name[-1] for name in listed.earlier] == ["2"] * owners + ["1"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("length", [140, 250])
def test_a_list_of_long_names_fits_into_a_configmap(length):
    listed = WorkloadList.of([f"r.test/{n:0{length}}@sha256:{n:064}" for n in range(NAMES_MAX + 1)], [], 0)
    assert len(listed.text()) < FILE_BYTES_MAX
    assert len(listed.current) == NAMES_MAX + 1 - listed.cut > 2000


def test_an_unchanged_list_is_written_rarely_but_before_it_is_stale():
    stored = WorkloadList.of(["a"], [], 100_000)
    ages = (1, REFRESH_S - 1, REFRESH_S, -REFRESH_S)
    assert [replace(stored, written_at=100_000 + age).supersedes(stored) for age in ages] == [False, False, True, True]
    assert WorkloadList.of(["b"], [], 100_001).supersedes(stored)
    assert [stored.is_stale(100_000 + age) for age in (1.5 * REFRESH_S, STALE_S + 1)] == [False, True]


@pytest.mark.slow
@given(st.lists(st.text("aB1./:@ \ufeff\r\0", max_size=8)), st.lists(st.text("ab:", max_size=3)))
def test_a_list_is_read_as_it_was_written_also_with_a_byte_order_mark_and_crlf(current, earlier):
    listed = WorkloadList.of(current, earlier, 7)
    assert WorkloadList.parse(listed.text().replace("\n", "\r\n").encode("utf-8-sig")) == listed


@pytest.mark.parametrize("data", [b"", b"{}", b"[" * 100_000, b'{"current": [1]}', b"\xff", b" " * (2 << 20)], ids=len)
def test_other_bytes_are_an_error_and_not_an_empty_list(data):
    with pytest.raises(WorkloadListError):
        WorkloadList.parse(data)


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["earlier", "cut", "written_at", "malformed", "future"]), VALUES))
def test_any_other_field_is_read_or_refused(fields):
    with suppress(WorkloadListError):
        assert WorkloadList.parse(json.dumps({"current": ["a:1"]} | fields).encode()).current == (f"{HUB}a:1",)


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["containers", "volumes", "os", "nodeSelector", "affinity"]), VALUES), VALUES)
def test_a_controller_revision_of_any_shape_does_not_stop_the_listing(pod, number):
    odd = {"kind": "ControllerRevision", "revision": number, "data": {"spec": {"template": {"spec": pod}}}}
    assert f"{HUB}a:1" in list_of(replica_set("b", 1, "b") | odd, cron_job("c", "a:1")).current


def controller(arguments, key="args"):
    return workload(
        "Deployment", "d", template("a") | {"spec": {"containers": [{"image": "r.test/own:1", key: arguments}]}}
    )


@pytest.mark.parametrize("key", ["command", "args"])
@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ("--executor-image r.test/argo/exec:v3", "r.test/argo/exec:v3"),
        ("--v=2 --acme-http01-solver-image=r:5000/solver:1", "r:5000/solver:1"),
        (f"-nop-image r.test/nop:v1@sha256:{'a' * 64}", f"r.test/nop@sha256:{'a' * 64}"),
        ("--image=r.test/own:1", None),
        ("-shell-image-win r.test/shell:1", None),
        ("--database=db.test/user:secret", None),
        ("--image=user:secret@r.test/app:1", None),
        ("--image=https://r.test/logo:1", None),
        ("--image=r.test/app@secret", None),
        ("--image=r.test/app:$(TAG)", None),
        ("--image=r.test/app", None),
        ("--image=team/app:1", None),
        ("--image", None),
    ],
)
def test_only_a_full_name_after_an_image_flag_is_guessed(arguments, name, key):
    listed = WorkloadList.parse(list_of(controller(arguments.split(), key)).text().encode())
    assert listed == WorkloadList(current=("r.test/own:1",), guessed=(name,) if name else ())


@given(st.lists(VALUES | st.just("--image") | st.text("aA1./:@-é").map("r.test/a".__add__)))
def test_no_argument_is_reported_as_malformed(arguments):
    assert not WorkloadList.parse(list_of(controller(arguments)).text().encode()).malformed


def test_only_the_newest_revision_has_its_arguments_listed():
    revisions = [replica_set("a", number, "a:1") for number in (1, 2)]
    for number, revision in enumerate(revisions, 1):
        revision["spec"]["template"]["spec"]["containers"][0]["args"] = [f"--image=r.test/b:{number}"]
    assert list_of(*revisions).guessed == ("r.test/b:2",)
