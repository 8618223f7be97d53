"""The tables of `docs/reference/values.md`, made from the chart's values.

`python -m tests.manual_pages.values` writes them.
"""

import json
import re

import yaml

from tests.k8s.tools import ROOT, default_values
from tests.manual_pages.settings import cell

PAGE = ROOT / "docs" / "reference" / "values.md"
HEAD = "| value | default | meaning |\n|---|---|---|\n"
DEFAULT_CHARACTERS_MAX = 100


def table() -> str:
    """A section for each `## heading` in values.yaml, and a row for each comment, with the keys that follow it."""
    return "\n".join(
        f"## {title}\n\n{HEAD}" + "".join(_rows(yaml.compose(text), yaml.safe_load(text), text.splitlines(), ""))
        for title, text in (section.split("\n", 1) for section in default_values().split("\n## ")[1:])
    )


def _rows(mapping: yaml.MappingNode, values: dict, lines: list[str], prefix: str, heading: str = "") -> list[str]:
    """The rows of a mapping. `heading` is the comment above it, which also describes a first key that has none."""
    rows: list[str] = []
    for key, node in mapping.value:
        name, comment = prefix + key.value, _comment_above(lines, key.start_mark.line)
        default = _default(values[key.value])
        if heading and not rows and comment:
            rows.append(f"| `{prefix.rstrip('.')}` | | {heading} |\n")
        if _has_comments(node, lines):
            rows += _rows(node, values[key.value], lines, f"{name}.", comment)
        elif comment or not rows:
            rows.append(f"| `{name}` | {default} | {comment or heading} |\n")
        else:  # one comment describes several keys, which then share a row
            assert f" | {default} | " in rows[-1], f"{name} has another default, so it needs its own comment"
            rows[-1] = rows[-1].replace(" | ", f", `{name}` | ", 1)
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
    PAGE.write_text(PAGE.read_text().partition("## ")[0] + table())
