"""The cache of test tools stores each tool completely and only once, and the lab chooses its containerd from it."""

from pathlib import Path

import pytest

from tests.lab.cache import FetchError, cached, place, run
from tests.lab.fetch_containerd import DEFAULT, PROGRAMS, find, use, version


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def test_cached_tool_is_not_built_again() -> None:
    made: list[Path] = []

    def make(work: Path) -> Path:
        made.append(work)
        (work / "bin").mkdir()
        (work / "bin" / "program").touch()
        return work / "bin"

    assert cached("some/thing", make) == cached("some/thing", make) == place("some/thing")
    assert [file.name for file in place("some/thing").iterdir()] == ["program"]
    assert len(made) == 1
    assert not made[0].exists()


def test_failed_build_leaves_nothing_in_the_cache() -> None:
    def fail(work: Path) -> Path:
        (work / "half").mkdir()
        run("false")
        return work / "half"

    with pytest.raises(FetchError, match="false: exit status 1"):
        cached("some/thing", fail)
    assert [each.name for each in place("some").iterdir()] == [".thing.lock"]


@pytest.mark.parametrize("name", ["newest", "/nowhere"])
def test_missing_containerd_raises_an_error_with_advice(name: str) -> None:
    with pytest.raises(FetchError, match=r"fetch_containerd newest|name one of"):
        find(name)


def test_find_accepts_a_directory_of_programs(tmp_path: Path) -> None:
    for program in PROGRAMS:
        (tmp_path / program).touch()
    assert find(str(tmp_path)) == tmp_path


def _install(directory: Path, number: str) -> Path:
    directory.mkdir(parents=True)
    for program in PROGRAMS:
        (directory / program).write_text(f"#!/bin/sh\necho containerd module {number} revision\n")
        (directory / program).chmod(0o755)
    return directory


@pytest.mark.parametrize(
    ("on_path", "runs"),
    [("1.6.20~ds1", "2.1.9"), ("v2.0.5", "2.1.9"), ("v2.1.0", "2.1.0"), ("2.4.0-rc.1", "2.4.0-rc.1")],
)
def test_an_old_containerd_of_the_host_gives_way_to_the_default(on_path, runs, tmp_path, monkeypatch):
    _install(place(f"containerd/{DEFAULT}"), "2.1.9+unknown")
    monkeypatch.setenv("PATH", str(_install(tmp_path / "host", on_path)))
    assert version() == runs
    assert runs in run("containerd", "--version")


def test_an_old_containerd_that_was_chosen_stays(tmp_path, monkeypatch):
    _install(place(f"containerd/{DEFAULT}"), "2.1.9")
    monkeypatch.setenv("PATH", str(_install(place("containerd/trixie"), "1.7.24")))
    assert version() == "1.7.24"
    use(_install(tmp_path / "own", "1.6.20"))
    assert version() == "1.6.20"
