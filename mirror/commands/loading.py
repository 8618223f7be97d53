"""Speeds up the start: imports run without garbage collection, and skip the parts of libraries that no agent uses."""

from __future__ import annotations

import gc
import sys
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from typing import TYPE_CHECKING

from mirror.compat import released

if TYPE_CHECKING:
    from collections.abc import Iterator
else:
    __getattr__ = released.names_of(__name__)


@contextmanager
def quick_loading(part: str = "") -> Iterator[None]:
    """Import without garbage collection, which would find next to nothing. `part` is ignored."""
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # otherwise the next collection would scan all of it
        if collecting:
            gc.enable()


def defer_libraries() -> None:
    """Defer two packages whose `__init__` imports a command line, process supervisors, and an HTTP server and
    client.
    """
    defer_package("uvicorn", Config="uvicorn.config")
    defer_package("prometheus_client")


def defer_package(name: str, **modules: str) -> None:
    """Make a package's modules importable without running its `__init__`, until one of its own names is accessed.

    This suits packages whose `__init__` only re-exports names. `modules` maps names to the modules that define them, so
    that accessing those does not run it either.
    """
    spec = None if name in sys.modules else find_spec(name)
    if spec is None or (loader := spec.loader) is None:
        return
    package = sys.modules[name] = module_from_spec(spec)

    def load(attribute: str) -> object:
        if attribute in modules:
            return getattr(import_module(modules[attribute]), attribute)
        if find_spec(f"{name}.{attribute}") is not None:
            raise AttributeError(attribute)  # `from package import module` then imports it
        del vars(package)["__getattr__"]
        try:
            loader.exec_module(package)
        except BaseException:  # for example out of file descriptors; the next access tries again
            vars(package)["__getattr__"] = load
            raise
        return getattr(package, attribute)

    vars(package)["__getattr__"] = load
