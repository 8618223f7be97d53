"""Lists the names in every `__all__`, with their members and parameters.

`python -m tests.unit.compat.exports` adds today's lines to `released_exports.txt`. It never removes one.
"""

import inspect
from enum import EnumMeta
from importlib import import_module
from pathlib import Path

import gossip

ROOT = Path(__file__).parents[3]
RELEASED = Path(__file__).with_name("released_exports.txt")
PACKAGES = ("gossip", "mirror")


def exports():
    """Yield a line `module name(parameters)` for each exported name and each public member of an exported class."""
    files = (file for package in PACKAGES for file in (ROOT / package).rglob("*.py") if "__all__" in file.read_text())
    for file in files:
        path = ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        module = import_module(path)
        for name in getattr(module, "__all__", ()):
            value = getattr(module, name)
            yield f"{path} {name}({_parameters(value)})"
            yield from (f"{path} {name}.{each}({_parameters(getattr(value, each))})" for each in _members(value))


def _members(value):
    classes = inspect.getmro(value) if inspect.isclass(value) else ()
    return {name for each in classes if each.__module__.startswith(PACKAGES) for name in vars(each) if name[0] != "_"}


def _parameters(value):
    """Return the parameters of a function or class, or "?" if programs do not call the value."""
    if isinstance(value, EnumMeta) or value is gossip.Subscription:
        return "?"
    try:
        parameters = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):
        return "?"
    words = [(each.kind, each.name + "=" * (each.default is not each.empty)) for each in parameters]
    positional = [word for kind, word in words if kind < inspect.Parameter.VAR_POSITIONAL]
    keywords = [word for kind, word in words if kind is inspect.Parameter.KEYWORD_ONLY]
    return ",".join([*positional, "*", *keywords] if keywords else positional)


if __name__ == "__main__":
    RELEASED.write_text("".join(f"{line}\n" for line in sorted({*RELEASED.read_text().splitlines(), *exports()})))
