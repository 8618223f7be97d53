"""The values `apiServer` and `prefetch.provider`."""

import json

import pytest

from tests.k8s.chart_objects import container, environment, node_paths, objects
from tests.k8s.tools import HelmError, render

DIRECT = "--set=apiServer=https://api.test"

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


@pytest.mark.parametrize(
    ("url", "host", "port"),
    [
        ("https://0A1B.gr7.eks.test", "0A1B.gr7.eks.test", "443"),
        ("\x1b[0;33mhttps://10.0.0.1:6443\x1b[0m\r\n", "10.0.0.1", "6443"),
        ("https://[fd00::1]/", "fd00::1", "443"),
        ("api.test:8443", "api.test", "8443"),
    ],
)
def test_every_container_that_calls_the_api_server_gets_its_address(url, host, port):
    for name in ("secret", "agent", "taint"):
        found = container(name, f"--set-json=apiServer={json.dumps(url)}", "--set=startupTaint=starting")
        variables = {each["name"]: each.get("value") for each in found["env"]}
        assert (variables["KUBERNETES_SERVICE_HOST"], variables["KUBERNETES_SERVICE_PORT"]) == (host, port)
        assert "token" in [each["name"] for each in found["volumeMounts"]]


def test_agents_use_leases_and_the_nodes_dns_while_the_service_stays_for_older_pods():
    flags = (DIRECT, "--set=secret.existingSecret=first,seeds={lease:first,10.0.0.7:29993}")
    found = objects(*flags)
    pod = found["DaemonSet"]["spec"]["template"]["spec"]
    assert pod["dnsPolicy"] == "Default"
    assert "token" in [each["name"] for each in pod["volumes"]]
    assert environment(*flags)["SKVALLER_SEEDS"] == "lease:skvaller,lease:first,10.0.0.7:29993"
    assert [each["resourceNames"] for each in found["Role"]["rules"]] == [["skvaller", "first"]]
    assert found["Service"] == objects()["Service"]


def test_only_queries_to_the_clusters_dns_are_repeated_sooner_for_glibcs_ten_seconds_and_extra_env_can_change_that():
    assert environment()["RES_OPTIONS"] == "timeout:2 attempts:5"
    assert "RES_OPTIONS" not in environment(DIRECT)
    assert environment("--set=extraEnv[0].name=RES_OPTIONS,extraEnv[0].value=rotate")["RES_OPTIONS"] == "rotate"


def test_job_agents_get_neither_the_lease_nor_the_provider():
    jobs = ("--set=jobs.enabled=true", "--show-only=templates/jobs.yaml")
    more = "--set=seeding.lease=true,seeds={lease:first},prefetch.provider=/opt/provider"
    assert render(*jobs, DIRECT, more) == render(*jobs)
    assert "value: lease:skvaller\n" in render(jobs[0], DIRECT), "the nodes' agents keep their own values"


@pytest.mark.parametrize(
    ("values", "directory", "command"),
    [
        ("true,platform=eks", "/etc/eks/image-credential-provider", "{}/ecr-credential-provider"),
        ("true,platform=gke", "/home/kubernetes/bin", "{}/auth-provider-gcp get-credentials"),
        ("HOME=/a/b /opt/bin/own --file /c/d,platform=eks", "/opt/bin", "HOME=/a/b {}/own --file /c/d"),
    ],
)
def test_one_value_mounts_the_provider_and_turns_it_on(values, directory, command):
    flag, mount = f"--set=prefetch.provider={values}", "/run/skvaller/provider"
    assert node_paths(flag)[mount] == directory
    assert environment(flag)["SKVALLER_PREFETCH_PROVIDER"] == command.format(mount)


def test_a_platform_alone_turns_no_provider_on():
    assert "provider" not in render("--no-hooks", "--set=platform=eks").lower()


@pytest.mark.parametrize(
    ("values", "remedy"),
    [
        ("apiServer=https://rancher.test/k8s/clusters/c-1", "kubelet's kubeconfig"),
        ("apiServer=http://api.test", "must be https://HOST"),
        ("apiServer=api.test:70000", "must be https://HOST"),
        ("apiServer=api.test,seeds={skvaller:29993}", "write lease:NAME"),
        ("apiServer=api.test,seeds={skvaller.other.svc:29993}", "write lease:NAME"),
        ("prefetch.provider=true", "aks, bottlerocket, eks, gke"),
        ("prefetch.provider=ecr-credential-provider", "absolute path"),
        ("prefetch.provider=/opt/bin/", "absolute path"),
    ],
)
def test_a_value_that_cannot_work_is_refused_with_a_remedy(values, remedy):
    with pytest.raises(HelmError, match=remedy):
        render(f"--set={values}")
