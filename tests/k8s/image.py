"""Builds the images of k8s/Dockerfile as for a release (k8s/build-image), on a local base without a registry.

Images and their layers stay in a storage of their own in the tests' cache. Only the newest of each kind is kept. A tag
ends with the hash of the build's inputs, so all processes share one build of the same sources.
"""

import fcntl
import hashlib
import json
import shutil
import tempfile
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tests.k8s.tools import ROOT, require
from tests.lab.cache import BUILD_TIMEOUT_S, FetchError, place, run
from tests.lab.fetch_containerd import debian_archive
from tests.lifecycle.versions import source

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

DEBIAN: Final = "forky"
HASH_DIGITS: Final = 16
INPUTS: Final = "k8s/Dockerfile* k8s/build-image k8s/requirements* k8s/shrink.py pyproject.toml README.md LICENSE"
STORAGE: Final = (f"--root={place('images')}", "--runroot=/run/skvaller-tests-images")
"""The flags with which buildah and podman find the images."""
OPTIONS: Final = (*STORAGE, "--isolation=chroot", "--pull-never", "--layers", "--force-rm")
"""Without systemd and cgroups of its own, buildah can only change the root directory."""


@dataclass(frozen=True)
class Image:
    """A built image, mounted at `root`, with what its configuration says."""

    name: str
    root: Path
    entrypoint: list[str]
    environment: list[str]


def build_image(target: str | None = "slim", commit: str | None = None) -> str:
    """Build a target of the working tree or of a commit, and return the image's name. Raises `FetchError`."""
    with tempfile.TemporaryDirectory() as work:
        context = copy_inputs(source(commit, Path(work)) if commit else ROOT, Path(work, "context"))
        return build_context(context, target, commit)


def copy_inputs(root: Path, context: Path) -> Path:
    """Copy the files that a build reads, so that they cannot change while it runs. Return `context`."""
    (context / "k8s").mkdir(parents=True)
    for file in (file for pattern in INPUTS.split() for file in root.glob(pattern)):
        shutil.copy(file, context / file.relative_to(root))
    for package in ("gossip", "mirror"):
        shutil.copytree(root / package, context / package, ignore=shutil.ignore_patterns("__pycache__"))
    return context


def build_context(context: Path, target: str | None, commit: str | None = None) -> str:
    """Build a target from the result of `copy_inputs`, and return the image's name. Raises `FetchError`."""
    base = build_base()
    options = (*OPTIONS, f"--build-arg=BASE={base}", *([f"--target={target}"] if target else []))
    return _once(
        f"skvaller:{target or 'default'}{f'-{commit}' if commit else ''}-{_hash(context, base)}",
        lambda name: run(context / "k8s" / "build-image", name, *options, timeout_s=BUILD_TIMEOUT_S),
    )


def build_base() -> str:
    """Build the substitute for the official Python image, and return its name. Raises `FetchError`."""
    require(buildah="apt-get install buildah", debootstrap="apt-get install debootstrap")
    debian = _once(f"debian:{DEBIAN}", _build_debian)
    with tempfile.TemporaryDirectory() as context:
        shutil.copy(Path(__file__).with_name("base.Dockerfile"), Path(context, "Dockerfile"))
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", Path(context, "pip.pem"))
        Path(context, "host.conf").write_text(run("apt-config", "dump", "Acquire::Check-Valid-Until"))
        return _once(
            f"python:{_hash(Path(context), debian)}",
            lambda name: buildah("build", *OPTIONS, f"--build-arg=DEBIAN={debian}", f"--tag={name}", context),
        )


@contextmanager
def built_image(target: str | None = "slim", commit: str | None = None) -> Iterator[Image]:
    """Build an image and mount it. Changes to its files last until the block ends."""
    name = build_image(target, commit)
    configuration = json.loads(buildah("inspect", "--type", "image", name))["OCIv1"]["config"]
    container = buildah("from", "--pull-never", name)
    try:
        yield Image(name, Path(buildah("mount", container)), configuration["Entrypoint"], configuration["Env"])
    finally:
        buildah("rm", container)


def export_image(layout: Path, name: str, *, compressed: bool = False) -> int:
    """Write an image into an OCI image layout, as `agent`, and return the bytes of its layers."""
    buildah("push", "--quiet", f"--disable-compression={not compressed}", name, f"oci:{layout}:agent")
    return sum(
        layer["size"] for layer in json.loads(run("skopeo", "inspect", "--raw", f"oci:{layout}:agent"))["layers"]
    )


def buildah(*arguments: str | Path) -> str:
    """Run buildah on the tests' storage, and return its output. Raises `FetchError`."""
    return run("buildah", *STORAGE, *arguments, timeout_s=BUILD_TIMEOUT_S).strip()


def _once(short_name: str, build: Callable[[str], object]) -> str:
    """Return an image's full name, after calling `build` with it if the image is missing. Builds take turns."""
    name = f"localhost/skvaller-tests/{short_name}"
    if not _exists(name):
        with place("images.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not _exists(name):
                build(name)
                _remove_older(name)
    return name


def _remove_older(name: str) -> None:
    """Remove the other images of this kind, and the build stages from before the last day."""
    names = buildah("images", "--format={{.Name}}:{{.Tag}}").split()
    older = [each for each in names if each != name and each[:-HASH_DIGITS] == name[:-HASH_DIGITS]]
    for each in (*older, *buildah("images", "--quiet", "--filter=dangling=true", "--filter=until=24h").split()):
        with suppress(FetchError):  # another test has mounted it
            buildah("rmi", each)


def _exists(name: str) -> bool:
    try:
        buildah("inspect", "--type", "image", name)
    except FetchError:
        return False
    return True


def _hash(context: Path, base: str) -> str:
    files = sorted(path for path in context.rglob("*") if path.is_file())
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()} {file.relative_to(context)}" for file in files]
    return hashlib.sha256("\n".join([base, *lines]).encode()).hexdigest()[:HASH_DIGITS]


def _build_debian(name: str) -> None:
    with tempfile.TemporaryDirectory() as work:
        root = Path(work, "root")
        packages = "--include=ca-certificates,netbase,tzdata"
        script = "sid"  # an older debootstrap has none under the name of this release
        run(
            "debootstrap",
            "--variant=minbase",
            packages,
            DEBIAN,
            root,
            debian_archive(),
            script,
            timeout_s=BUILD_TIMEOUT_S,
        )
        container = buildah("from", "scratch")
        buildah("copy", "--quiet", container, root, "/")
        buildah("commit", "--quiet", "--rm", container, name)
