"""Lists the product's modules, without the generated ones."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
GENERATED = ROOT / "mirror" / "stores" / "containerd" / "api"


def modules(package: str) -> list[Path]:
    return sorted(path for path in (ROOT / package).rglob("*.py") if GENERATED not in path.parents)
