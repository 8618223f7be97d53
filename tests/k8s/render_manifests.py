"""`python -m tests.k8s.render_manifests` renders the manifests from the chart. A test checks that they are current."""

from __future__ import annotations

from typing import Final

from tests.k8s.tools import ROOT, render

MANIFESTS: Final = ROOT / "k8s" / "manifests" / "skvaller.yaml"
VALUES: Final = MANIFESTS.with_name("values.yaml")


def manifests() -> str:
    """The expected text of the file."""
    # helm 4 sets an empty line between objects, and helm 3 none.
    return render("--no-hooks", "--values", VALUES).replace("\n\n---\n", "\n---\n")


if __name__ == "__main__":
    MANIFESTS.write_text(manifests())
