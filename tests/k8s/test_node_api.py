"""The values with which the pods read their Node and remove its startup taint."""

import subprocess

import pytest

from tests.k8s.chart_objects import container, environment, objects, tokens
from tests.k8s.tools import HelmError, render

TAINT = "--set=startupTaint=key"
PUSH = "push.enabled=true,image.repository=own.test/skvaller"

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


@pytest.mark.parametrize(
    ("value", "verbs"),
    [
        ("readNode=true", ["get"]),
        ("prefetch.copiesNodeSelector.a=b", ["get"]),
        ("prefetch.provider=/bin/provider", ["get"]),
        ("startupTaint=key", ["get", "patch"]),
    ],
)
def test_four_values_let_the_agent_get_its_node(value, verbs):
    flag = f"--set={value},secret.existingSecret=given"
    found = objects(flag)
    assert found["ClusterRole"]["rules"] == [
        {"apiGroups": [""], "resources": ["nodes"], "verbs": verbs},
        {"apiGroups": [""], "resources": ["nodes/configz"], "verbs": ["get"]},
    ]
    assert ("ValidatingAdmissionPolicy" in found) == ("patch" in verbs)
    assert "token" in [each["name"] for each in found["DaemonSet"]["spec"]["template"]["spec"]["volumes"]]
    assert "agent" in tokens(flag)
    assert environment(flag)["SKVALLER_READ_NODE"] == "true"


@pytest.mark.parametrize("platform", ["aks", "bottlerocket", "eks", "gke", "kind"])
def test_a_cloud_platform_expects_zones_but_gets_no_permission(platform):
    flag = f"--set=platform={platform},prefetch.copies=2,prefetch.copiesNodes={{system-*}}"
    assert "ClusterRole" not in render(flag)
    assert "agent" not in tokens(flag)
    assert ("CHART_EXPECTS_ZONES" in environment(flag)) == (platform != "kind")


def test_the_selector_reaches_only_the_agents_of_the_nodes():
    flag = '--set-json=prefetch.copiesNodeSelector={"example.com/pool": "system", "role": ""}'
    assert environment(flag)["SKVALLER_PREFETCH_COPIES_SELECTOR"] == "example.com/pool=system,role="
    jobs = ("--set=jobs.enabled=true", "--show-only=templates/jobs.yaml")
    assert render(*jobs, flag, "--set=expectZones=true") == render(*jobs)


def test_helm_refuses_a_selector_that_would_stop_the_agents():
    with pytest.raises(HelmError, match="copiesNodeSelector"):
        render("--set=prefetch.copiesNodeSelector.pool=system-*")


@pytest.mark.parametrize(
    ("values", "seconds"),
    [
        ("startupTaintTimeoutSeconds=null", 300),
        ("startupTaintTimeoutSeconds=0,prefetch.joinPercent=80", 0),
        ("startupTaintTimeoutSeconds=60", 60),
        ("prefetch.joinPercent=80,prefetch.joinTimeoutSeconds=900", 900),
        ("prefetch.joinPercent=80,prefetch.joinTimeoutSeconds=10", 300),
        (f"{PUSH},push.registries={{docker.io}}", 300),
        (f"{PUSH},push.registries={{docker.io}},platform=openshift", 300),
        (f"{PUSH},platform=bottlerocket", 300),
        (f"{PUSH},config=# push_registries = []", 300),
        (f"{PUSH},push.registries={{docker.io}},platform=bottlerocket", 0),
        (f"{PUSH},push.registries={{docker.io,*.example.com}}", 0),
        (f"{PUSH},push.registries={{own.test}}", 0),
        (f'{PUSH},config=push_registries = ["docker.io"]', 0),
        (f"{PUSH},extraEnv[0].name=SKVALLER_PUSH_REGISTRIES,extraEnv[0].value=docker.io", 0),
    ],
)
def test_the_taint_has_a_timeout_unless_pushed_names_could_reach_a_real_registry(values, seconds):
    assert f"\ntimeout={seconds}\n" in container("taint", TAINT, f"--set={values}")["args"][0]


def test_an_image_that_lacks_the_newer_flags_still_removes_the_taint():
    older = 'skvaller() { case "$*" in *--watch*) return 2;; esac; echo "$@"; }; sleep() { echo idle; }; NODE=n1\n'
    script = older + container("taint", TAINT, "--set=hosts.enabled=false")["args"][0]
    output = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=60, check=True).stdout
    assert output == "untaint --node n1 --taint key --mirror http://127.0.0.1:29990\nidle\n"
