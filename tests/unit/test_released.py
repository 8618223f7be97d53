"""Programs written against an earlier release find every public name where it was, and can call it as they did."""

import inspect
import socket
import subprocess
import sys
from functools import reduce
from importlib import import_module
from pathlib import Path

import pytest

from mirror.content.source import Content, MemoryBody, Request, read_all
from mirror.oci import OCTET_STREAM, Descriptor, Digest, Kind, Repository

HERE = Path(__file__).parent
NAMES = dict(
    line.split(": ", 1)
    for line in (HERE / "released_names.txt").read_text().splitlines()
    if line[-1] != ":" and ": " in line
)
SIGNATURES = (HERE / "released_signatures.txt").read_text().splitlines()
"""`module name(parameters)`, for both releases. `name=` is optional, and what follows `*` is keyword-only."""


@pytest.mark.parametrize("module", NAMES)
def test_every_public_name_of_the_first_release_is_where_it_was(module: str) -> None:
    there = import_module(module)
    assert [name for name in NAMES[module].split() if not hasattr(there, name)] == []


def refusal(line):
    """Why the longest or the shortest call that a released signature allowed is refused today, if it is."""
    module, name, parameters = line.removesuffix(")").replace("(", " ").split(" ")
    positional, _, keywords = (part.replace(",", " ").split() for part in parameters.partition("*"))
    try:
        signature = inspect.signature(reduce(getattr, name.split("."), import_module(module)))
        for is_passed in (lambda _: True, lambda word: not word.endswith("=")):
            named = {word.rstrip("="): None for word in filter(is_passed, keywords)}
            signature.bind(*filter(is_passed, positional), **named)
    except (ImportError, AttributeError, TypeError) as error:
        return f"{line}: {error}"
    return None


def test_every_released_function_accepts_the_arguments_that_it_did():
    assert [reason for reason in map(refusal, SIGNATURES) if reason] == []


@pytest.mark.parametrize("line", ["mirror.oci Digest.gone(self)", "mirror.oci Digest.parse(text,*,strict=)"])
def test_a_lost_name_or_argument_is_found(line):
    assert refusal(line)


def test_the_agent_loads_no_retired_code():
    program = (
        "import sys, mirror.app, mirror.commands.every; print([name for name in sys.modules if 'retired' in name])"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"


def test_the_first_releases_writers_append_to_a_file(tmp_path):
    intake = import_module("mirror.intake")
    ours, theirs = socket.socketpair()
    with ours, theirs, (tmp_path / "blob").open("wb", buffering=0) as file:
        intake.write_all(file, b"one ")
        theirs.sendall(b"two ")
        assert intake.splice(ours, 4, file.fileno()) == 4
        intake.write_all(file, b"three")
    assert (tmp_path / "blob").read_bytes() == b"one two three"


async def test_the_first_releases_wrappers_pass_a_blob_on_and_count_it():
    class Registry:
        async def open(self, request):
            return Content(Descriptor(OCTET_STREAM, request.digest, 4), range(4), MemoryBody(b"blob"), "upstream")

    counted = []
    metered = import_module("mirror.metered").Metered(Registry(), lambda *report: counted.append(report))
    sized = import_module("mirror.sizes").Sized(metered, lambda *_: None)
    content = await sized.open(Request(Repository("registry.test", "app"), Kind.BLOB, Digest.of(b"blob")))
    assert (await read_all(content.body, 4), counted) == (b"blob", [("registry.test", 4)])


def test_the_documented_api_is_what_the_mirror_exports():
    mirror = import_module("mirror")
    assert [getattr(mirror, name).__name__ for name in mirror.__all__] == mirror.__all__
    assert ", ".join(f"`{name}`" for name in mirror.__all__) in (HERE.parents[1] / "docs" / "python-api.md").read_text()
