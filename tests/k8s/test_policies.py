"""The chart's pods under a policy that fills in defaults. `cluster/test_policies.py` has real webhooks."""

import pytest

from tests.k8s.tools import render
from tests.lab.requirements import require_module

yaml = require_module("yaml")

ALL_PODS = "--set=startupTaint=key,prefetch.workloads=true,jobs.enabled=true,push.enabled=true"

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


def test_each_container_says_whether_it_needs_root():
    roots = {}
    for part in yaml.safe_load_all(render(ALL_PODS)):
        pod = (part or {}).get("spec", {}).get("template", {}).get("spec", {})
        for container in (*pod.get("initContainers", ()), *pod.get("containers", ())):
            context = pod.get("securityContext", {}) | container["securityContext"]
            assert context["runAsNonRoot"] is (context["runAsUser"] != 0), container["name"]
            # A policy can also give its default to each container, which takes precedence over the pod's value.
            assert context["runAsNonRoot"] or "runAsNonRoot" in container["securityContext"]
            roots.setdefault(part["kind"], set()).add(context["runAsUser"] == 0)
    assert roots == {"DaemonSet": {True}, "Job": {True}, "Deployment": {False}}
