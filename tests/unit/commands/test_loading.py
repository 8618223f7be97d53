"""Methods of dataclasses that were compiled at an earlier start, or could not be kept."""

from __future__ import annotations

import builtins
import gc
import subprocess
import sys
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import pytest

from mirror.commands.loading import cached_methods, defer_package, quick_loading

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture(autouse=True)
def writes_bytecode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "dont_write_bytecode", False)


def works(file: Path) -> None:
    """A dataclass that is made meanwhile is like any other."""
    with cached_methods(file):

        @dataclass(frozen=True, slots=True, order=True)
        class Piece:
            number: int
            text: str = "none"

    piece = Piece(1)
    assert (piece.number, piece.text) == (1, "none")
    assert piece == Piece(1, "none") != Piece(2)
    assert hash(piece) == hash(Piece(1))
    assert piece < replace(piece, number=2)
    assert repr(piece).endswith("Piece(number=1, text='none')")
    with pytest.raises(AttributeError):
        piece.number = 3  # type: ignore[misc]


def test_nothing_is_compiled_twice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    works(tmp_path / "methods")
    assert [file.name for file in tmp_path.iterdir()] == ["methods"]
    monkeypatch.setattr(builtins, "compile", lambda *_, **__: pytest.fail("it was compiled before"))
    works(tmp_path / "methods")


@pytest.mark.parametrize("spoil", [lambda data: b"", lambda data: data[:-1], lambda data: b"other" + data])
def test_a_spoiled_file_is_written_anew(tmp_path: Path, spoil) -> None:
    file = tmp_path / "methods"
    works(file)
    right = file.read_bytes()
    file.write_bytes(spoil(right))
    works(file)
    assert len(file.read_bytes()) == len(right)


def test_where_nothing_can_be_written_all_is_compiled(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    works(tmp_path / "file" / "methods")
    assert (tmp_path / "file").read_bytes() == b""


def test_garbage_is_looked_for_again_after_loading() -> None:
    with quick_loading("test"):
        assert not gc.isenabled()
    assert gc.isenabled()


def test_an_agent_compiles_no_methods_at_its_second_start(tmp_path: Path) -> None:
    def files_after_a_start() -> dict[str, int]:
        command = [sys.executable, "-m", "mirror.commands.loading"]
        subprocess.run(command, env={"PYTHONPYCACHEPREFIX": str(tmp_path)}, check=True)
        return {file.suffix: file.stat().st_mtime_ns for file in tmp_path.rglob("loading.*") if file.suffix != ".pyc"}

    first = files_after_a_start()
    assert first.keys() == {".serve", ".agent"}
    assert files_after_a_start() == first


def test_a_deferred_package_is_loaded_for_its_own_names_and_again_if_that_failed(tmp_path, monkeypatch):
    package = tmp_path / "deferred"
    package.mkdir()
    (package / "__init__.py").write_text(f"import os\nSIZE = os.stat({str(tmp_path / 'file')!r}).st_size\n")
    (package / "part.py").write_text("VALUE = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    defer_package("deferred")
    deferred = __import__("deferred", fromlist=["part"])
    assert deferred.part.VALUE == 1
    with pytest.raises(FileNotFoundError):
        _ = deferred.SIZE
    (tmp_path / "file").write_text("abc")
    assert deferred.SIZE == 3
    assert not hasattr(deferred, "OTHER")


def test_an_agent_starts_without_what_its_libraries_bring_for_others():
    code = """
import sys, mirror.cli
mirror.commands.loading.defer_libraries()
import mirror.app
mirror.app.HttpServer(mirror.app.Starlette(), "127.0.0.1", 0, 1)._server.config.load()
print(*sys.modules.keys() & {"uvicorn.main", "multiprocessing", "http.server", "importlib.metadata"})
print(b"skvaller_build_info" in mirror.app.Metrics().render())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["", "True"]


def test_an_agent_loads_what_it_may_never_need_only_when_it_does() -> None:
    """As it starts, with either store: on little CPU each tenth of a second of loading takes seconds."""
    code = """
import sys, mirror.cli, mirror.app, mirror.stores.containerd, mirror.stores.oci_layout
mirror.cli.make_parser(agent_only=True)
print(*({name.partition(".")[0] for name in sys.modules} & {"aiohttp", "grpc", "google", "rich", "cryptography"}))
print(*sorted(name for name in sys.modules if name.startswith(("mirror.commands.", "mirror.demo", "mirror.doctor"))))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["", "mirror.commands.loading mirror.commands.parser mirror.commands.serve"]
