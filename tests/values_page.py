"""The tables of `docs/reference/values.md`, made from the chart's values. `python -m tests.values_page` writes them."""

from __future__ import annotations

import json
import re

import yaml

from tests.k8s.tools import CHART, ROOT
from tests.settings_page import cell, write

PAGE = ROOT / "docs" / "reference" / "values.md"
HEAD = "| value | default | meaning |\n|---|---|---|\n"
DEFAULT_CHARACTERS_MAX = 100


def table() -> str:
    """A row for each comment in values.yaml, with the keys that follow it."""
    text = (CHART / "values.yaml").read_text()
    return HEAD + "".join(_rows(yaml.compose(text), yaml.safe_load(text), text.splitlines(), ""))


def _rows(mapping: yaml.MappingNode, values: dict, lines: list[str], prefix: str) -> list[str]:
    rows: list[str] = []
    meaning = ""
    for key, node in mapping.value:
        name, comment = prefix + key.value, _comment_above(lines, key.start_mark.line)
        if _has_comments(node, lines):
            rows += [f"| `{name}` | | {comment} |\n"] if comment else []
            rows += _rows(node, values[key.value], lines, f"{name}.")
        else:
            meaning = comment or meaning  # one comment can describe several keys
            rows.append(f"| `{name}` | {_default(values[key.value])} | {meaning} |\n")
    return rows


def _has_comments(node: yaml.Node, lines: list[str]) -> bool:
    """Whether the node is a table whose keys are described one by one."""
    return isinstance(node, yaml.MappingNode) and any(_comment_above(lines, k.start_mark.line) for k, _ in node.value)


def _comment_above(lines: list[str], number: int) -> str:
    """The comment that ends on the line before `number`, as the text of a table cell."""
    words: list[str] = []
    while (line := lines[number - 1].strip()).startswith("#"):
        words[:0] = line.removeprefix("#").split()
        number -= 1
    return re.sub(r"docs/(\S+?\.md(?:#[\w-]+)?)", r"[\1](../\1)", cell(" ".join(words)))


def _default(value: object) -> str:
    if value in ("", [], {}):
        return "none"
    text = value if isinstance(value, str) else json.dumps(value).replace('"', "")
    return f"`{text}`" if len(text) <= DEFAULT_CHARACTERS_MAX else "see the file"


if __name__ == "__main__":
    write(PAGE, HEAD, table())
