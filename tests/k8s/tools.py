"""Finds the programs that these tests need. Debian has no helm, so that is fetched or built once, and cached."""

import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

from tests.lab.cache import cached, conda_install, go_install
from tests.lab.requirements import skip_or_fail

ROOT: Final = Path(__file__).parent.parent.parent
CHART: Final = ROOT / "k8s" / "chart"
HELM_VERSIONS: Final = {4: "4.3.3", 3: "3.22.2"}
"""The helm versions that are built with Go, by major version. Both are in common use."""
KUBE_VERSION: Final = "1.35.0"
"""The Kubernetes that charts are rendered for and objects are validated against."""

COMMAND_S_MAX: Final = 60


class HelmError(Exception):
    """helm refused; the message is its own."""


def default_values() -> str:
    """The text of values.yaml, in which the defaults that a platform may change are not commented out."""
    return re.sub(r"(?m)^( *)#(?=\w)", r"\1", (CHART / "values.yaml").read_text())


def require(**packages: str) -> None:
    """Skip the test, or fail it on CI, if a program is missing. Each value says how to install its program."""
    missing = [source for program, source in packages.items() if shutil.which(program) is None]
    if missing:
        skip_or_fail(f"this test needs {', '.join(missing)}")


def helm(*arguments: str | Path, major: int | None = None, timeout_s: float = COMMAND_S_MAX) -> str:
    """Run helm, of a `major` version if one is given, and return its output. Raises `HelmError`."""
    words = [helm_program(major), *arguments]
    done = subprocess.run(words, capture_output=True, text=True, timeout=timeout_s, check=False)
    if done.returncode != 0:
        raise HelmError(done.stdout + done.stderr)
    return done.stdout


@cache
def render(*arguments: str | Path) -> str:
    """The chart's objects as YAML, as the release `skvaller` in the namespace `skvaller`. Raises `HelmError`.

    The same arguments are rendered once; `render.__wrapped__` does it each time.
    """
    release = ("skvaller", CHART, "--namespace", "skvaller")
    # A helm that was built from its module assumes Kubernetes 1.20.
    return helm("template", *release, "--kube-version", KUBE_VERSION, *arguments)


@cache
def helm_program(major: int | None = None) -> Path:
    """Where helm is: on PATH, or fetched with micromamba or built, unless that was done before."""
    found = shutil.which("helm")
    if found and major in {None, int(helm_version(Path(found)).partition(".")[0])}:
        return Path(found)
    wanted = major or next(iter(HELM_VERSIONS))

    def get(work: Path) -> Path:
        return conda_install(work, f"kubernetes-helm={wanted}") or build(work)

    def build(work: Path) -> Path:
        require(go="helm, or micromamba or Go to get it")
        return go_install(work / "bin", f"helm.sh/helm/v{wanted}/cmd/helm@v{HELM_VERSIONS[wanted]}")

    return cached(f"helm-{wanted}", get) / "helm"


def helm_version(program: Path) -> str:
    """The version that a helm reports, such as `4.2.0`."""
    words = (program, "version", "--template", "{{.Version}}")
    said = subprocess.run(words, capture_output=True, text=True, timeout=COMMAND_S_MAX, check=True).stdout
    return said.lstrip("v").partition("+")[0]
