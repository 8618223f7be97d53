"""Writes the files that are generated from the chart and from k8s/values: `python -m tests.k8s.render_manifests`."""

from itertools import takewhile
from textwrap import indent
from typing import Final

import yaml

from tests.k8s.tools import ROOT, render

MANIFESTS: Final = ROOT / "k8s" / "manifests" / "skvaller.yaml"
PLATFORMS: Final = ROOT / "k8s" / "chart" / "platforms.yaml"
VALUES: Final = MANIFESTS.with_name("values.yaml")


def manifests() -> str:
    """The expected text of the file."""
    # helm 4 sets an empty line between objects, and helm 3 none.
    return render("--no-hooks", "--values", VALUES).replace("\n\n---\n", "\n---\n")


def platforms() -> str:
    """The values and the opening comment of each file in k8s/values. A package has only the chart's own files."""
    text = "# Generated from k8s/values by `python -m tests.k8s.render_manifests`. Do not edit.\n"
    for file in sorted((ROOT / "k8s" / "values").glob("*.yaml")):
        comment = takewhile(lambda line: line.startswith("#"), file.read_text().splitlines())
        notes = indent("".join(f"{line[2:]}\n" for line in comment), "    ")
        values = indent(yaml.safe_dump(yaml.safe_load(file.read_text())), "    ")
        text += f"{file.stem}:\n  notes: |\n{notes}  values:\n{values}"
    return text


if __name__ == "__main__":
    PLATFORMS.write_text(platforms())
    MANIFESTS.write_text(manifests())
