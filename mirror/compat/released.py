"""Hooks that keep the import paths, names and methods of earlier releases working.

The tables (`former_paths`) and the importer (`gossip.released`) load only when a module or a name is not found, so they
do not slow down `skvaller --help`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from gossip.released import FormerPaths


def names_of(package: str) -> Callable[[str], object]:
    """Return a `__getattr__` for a package or module that has kept its path but lost some released names."""

    def find(name: str) -> object:
        # `from package import name` must fall through to a submodule that is not imported yet.
        if name.startswith("__") or (
            hasattr(sys.modules[package], "__path__") and find_spec(f"{package}.{name}") is not None
        ):
            raise AttributeError(name)
        return _importer().names_of(package)(name)

    return find


class Method:
    """A descriptor that keeps a released method on its class, although the agent never calls that method.

    `name` is `module.function` within `mirror.compat.retired`. The module is imported when the method is first used.
    """

    def __init__(self, name: str) -> None:
        self._module, _, self._function = name.rpartition(".")

    def __get__(self, instance: object, owner: type) -> Any:
        module = import_module(f"mirror.compat.retired.{self._module}")
        return getattr(module, self._function).__get__(instance, owner)


class _LazyFinder:
    """A finder for `sys.meta_path`. It does not derive from `importlib.abc`, which is slow to load."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return _importer().find_spec(fullname, path) if fullname.startswith("mirror.") else None


def _importer() -> FormerPaths:
    from gossip.released import FormerPaths  # noqa: PLC0415
    from mirror.compat.former_paths import MODULES, NAMES  # noqa: PLC0415

    return FormerPaths(MODULES, NAMES)


# As the last finder, it is asked only for modules that do not exist under the requested path.
sys.meta_path.append(_LazyFinder())
