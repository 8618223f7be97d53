"""Fetches Kubernetes and CoreDNS once, because Debian has no packages of them.

    python -m tests.k8s.cluster.build

Kubernetes is always `KUBERNETES_VERSION`, because a release names the version that it was tested on. It is built from
the Go module proxy at a low priority, which takes about twelve minutes on two cores. CoreDNS comes from PATH, from
conda-forge with micromamba, or from the module proxy. Both are kept in the user's cache directory.

The module k8s.io/kubernetes is not meant to be a dependency. It expects its staging modules in a directory of its
repository, which the module lacks, so each is replaced by its published version.
"""

import json
import re
import sys
from pathlib import Path
from typing import Final

from tests.lab.cache import BUILD_TIMEOUT_S, cached, conda_install, go_install, installed, run
from tests.lab.fetch_containerd import NEWEST, fetch, version

KUBERNETES_VERSION: Final = "1.38.0"
COREDNS_VERSION: Final = "1.15.0"
"""The versions that are built with Go."""
OPERATOR_VERSION: Final = "0.96.0"
"""The version of the Prometheus operator."""
PROGRAMS: Final = ("kube-apiserver", "kubelet", "kube-controller-manager", "kube-scheduler", "kube-proxy")
JOBS: Final = "2"
"""How many packages are compiled at a time. Each may take a gigabyte."""

_VERSION_VARIABLES: Final = ("k8s.io/component-base/version", "k8s.io/client-go/pkg/version")


def kubernetes() -> Path:
    """The directory of the programs. Raises `tests.lab.cache.FetchError`."""
    return cached(f"kubernetes-{KUBERNETES_VERSION}", _build)


def kubernetes_version() -> str:
    """The version that the programs report, such as `1.37.2`. Raises `tests.lab.cache.FetchError`."""
    return run(kubernetes() / PROGRAMS[0], "--version").split()[-1].lstrip("v")


def containerd() -> Path:
    """The directory of the containerd on PATH if it has a default `config_path`, or else of the newest, built here."""
    found = installed("containerd")
    return found if found and not version(found).startswith(("1.", "2.0.", "2.1.")) else fetch(NEWEST)


def coredns() -> Path:
    """The path of CoreDNS. Raises `tests.lab.cache.FetchError`."""
    package = f"github.com/coredns/coredns@v{COREDNS_VERSION}"

    def get(work: Path) -> Path:
        return conda_install(work, "coredns") or go_install(work / "bin", package)

    return (installed("coredns") or cached("coredns", get)) / "coredns"


def operators_kinds() -> list[Path]:
    """The Prometheus operator's definitions of the kinds that the chart makes. Raises `tests.lab.cache.FetchError`."""
    module = f"github.com/prometheus-operator/prometheus-operator@v{OPERATOR_VERSION}"
    directory = Path(json.loads(run("go", "mod", "download", "-json", module, timeout_s=600))["Dir"])
    names = ("podmonitors", "prometheusrules")
    return [directory / "example" / "prometheus-operator-crd" / f"monitoring.coreos.com_{name}.yaml" for name in names]


def _build(work: Path) -> Path:
    module = f"k8s.io/kubernetes@v{KUBERNETES_VERSION}"
    environment = {"GOFLAGS": "-mod=mod -buildvcs=false", "CGO_ENABLED": "0"}
    manifest = run("go", "mod", "download", "-json", module, directory=work, environment=environment, timeout_s=600)
    their_file = re.search(r'"GoMod": "([^"]+)"', manifest)
    assert their_file is not None, manifest
    theirs = Path(their_file[1]).read_text()
    _, minor, patch = KUBERNETES_VERSION.split(".")
    parts = re.findall(r"^\s*(k8s\.io/\S+) => \./staging/", theirs, re.MULTILINE)
    language = [line for line in theirs.splitlines() if line.startswith(("go ", "godebug "))]
    replacements = "".join(f"\t{part} => {part} v0.{minor}.{patch}\n" for part in parts)
    (work / "go.mod").write_text(
        "\n".join(["module skvaller.example/kubernetes", *language])
        + f"\nrequire k8s.io/kubernetes v{KUBERNETES_VERSION}\nreplace (\n{replacements})\n"
    )
    flags = ["-s", "-w"]
    for package in _VERSION_VARIABLES:
        flags += [f"-X={package}.gitVersion=v{KUBERNETES_VERSION}", f"-X={package}.gitMajor=1"]
        flags += [f"-X={package}.gitMinor={minor}"]
    programs = work / "bin"
    for program in PROGRAMS:
        package = f"k8s.io/kubernetes/cmd/{program}"
        command = ("nice", "-n", "19", "go", "build", "-p", JOBS, "-trimpath", "-ldflags", " ".join(flags))
        run(
            *(*command, "-o", programs / program, package),
            directory=work,
            environment=environment,
            timeout_s=BUILD_TIMEOUT_S,
        )
    return programs


if __name__ == "__main__":
    sys.stdout.write(f"{kubernetes()}\n{containerd()}\n{coredns()}\n")
