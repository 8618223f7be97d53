"""Where the manual's pages are, for the tests that compare them with the product."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("gossip/*.md"), *ROOT.glob("k8s/**/*.md")])
