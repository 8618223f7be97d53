"""The modules, classes and functions that the architecture guide names are there."""

import re
from functools import reduce
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent
GUIDE = ROOT / "ARCHITECTURE.md"


def modules_named() -> set[str]:
    """The names in backquotes in the lines that begin with "Modules" and go on until an empty line."""
    paragraphs = re.findall(r"^Modules:.*?(?=\n\n|\Z)", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    return {name for paragraph in paragraphs for name in re.findall(r"`([a-z0-9_.]+)`", paragraph)}


def exists(name: str) -> bool:
    """Whether a package has this module; its own name may be left out."""
    path = name.replace(".", "/")
    places = [ROOT / path, ROOT / "mirror" / path, ROOT / "gossip" / path]
    return any(place.is_dir() or place.with_name(f"{place.name}.py").is_file() for place in places)


def test_every_module_that_is_named_exists() -> None:
    named = modules_named()
    assert len(named) > 20
    assert {name for name in named if not exists(name)} == set()


def test_each_section_names_its_modules() -> None:
    sections = GUIDE.read_text().split("\n## ")[1:]
    assert sections
    assert [section.partition("\n")[0] for section in sections if "\nModules:" not in section] == []


def test_each_stage_of_a_pull_names_one_file() -> None:
    section = GUIDE.read_text().partition("\n## The life of a pull\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (?!stage ).*", section, re.MULTILINE)
    assert sum(row.startswith("| **") for row in rows) == 7
    assert [row for row in rows if not (ROOT / row.split("`")[-2]).is_file()] == []


def undefined(step: str) -> list[str]:
    """The names in backquotes that the step's one file does not define. An imported name does not count."""
    [file] = re.findall(r"`(\S+)\.py`", step)
    module = import_module(file.replace("/", "."))
    names = re.findall(r"`([\w.]+)`", step)
    assert names
    found = {name: reduce(lambda owner, part: getattr(owner, part, None), name.split("."), module) for name in names}
    return [name for name, value in found.items() if getattr(value, "__module__", None) != module.__name__]


@pytest.mark.parametrize("heading", ["A tag", "A layer from a peer"])
def test_each_step_of_a_way_names_code_that_its_file_defines(heading: str) -> None:
    page = GUIDE.read_text()
    start, *steps = re.split(r"\n\d+\. ", page.partition(f"\n### {heading}\n")[2].partition("\n#")[0])
    assert len(steps) > 3
    assert [name for step in steps for name in undefined(step)] == []
    assert [name for name in re.findall(r"`(\w+)`", start) if f"| **`{name}`** |" not in page] == []


def test_a_renamed_or_moved_name_is_found() -> None:
    step = "`Upstream.open`, `Upstream.gone`, `Gone` and `Sender.send` in `mirror/upstream/source.py`"
    assert undefined(step) == ["Upstream.gone", "Gone", "Sender.send"]
