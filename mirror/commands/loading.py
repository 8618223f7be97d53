"""Loads many modules in less time.

Python looks for garbage while it loads, and there is none to speak of. And `dataclasses` writes methods as text, which
is compiled at each start: a quarter of what it takes to load an agent. Here they are kept compiled, beside Python's own
bytecode, and found by their text, so that none can be that of another class. Where no file can be written, all is
compiled as ever. Of some libraries only the modules are loaded that an agent needs.

`python -m mirror.commands.loading` writes the files, for an image that stays as it is.
"""

from __future__ import annotations

import dataclasses
import gc
import marshal
import os
import sys
from contextlib import contextmanager, suppress
from importlib import import_module
from importlib.util import MAGIC_NUMBER, cache_from_source, find_spec, module_from_spec, source_hash
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType

HASH_BYTES: Final = 8


@contextmanager
def quick_loading(part: str) -> Iterator[None]:
    """What is imported meanwhile is loaded in less time; each `part` of the program has a file of its own."""
    file = Path(cache_from_source(__file__, optimization="")).with_suffix(f".{part}")
    collecting = gc.isenabled()
    gc.disable()
    try:
        with cached_methods(file):
            yield
    finally:
        gc.freeze()  # else it would all be looked at now
        if collecting:
            gc.enable()


def defer_libraries() -> None:
    """As a whole these bring a command line, process supervisors, and an HTTP server and client of their own."""
    defer_package("uvicorn", Config="uvicorn.config")
    defer_package("prometheus_client")


def defer_package(name: str, **modules: str) -> None:
    """Let a package's modules be imported without its `__init__`, which runs when one of its own names is asked for.

    For packages whose `__init__` only gathers names. `modules` says where some of them are, which need not run it.
    """
    spec = None if name in sys.modules else find_spec(name)
    if spec is None or (loader := spec.loader) is None:
        return
    package = sys.modules[name] = module_from_spec(spec)

    def load(attribute: str) -> object:
        if attribute in modules:
            return getattr(import_module(modules[attribute]), attribute)
        if find_spec(f"{name}.{attribute}") is not None:
            raise AttributeError(attribute)  # `from package import module` imports it then
        del vars(package)["__getattr__"]
        try:
            loader.exec_module(package)
        except BaseException:  # no file descriptor is left, say: the next one tries again
            vars(package)["__getattr__"] = load
            raise
        return getattr(package, attribute)

    vars(package)["__getattr__"] = load


@contextmanager
def cached_methods(file: Path) -> Iterator[None]:
    """Meanwhile dataclasses take their methods from a file, and what is new goes into it."""
    known, used = _read(file), dict[str, "CodeType"]()

    def execute(text: str, *names: dict[str, Any]) -> None:
        code = used[text] = known.get(text) or compile(text, "<string>", "exec", dont_inherit=True)
        exec(code, *names)  # noqa: S102 (as dataclasses does)

    of_dataclasses = vars(dataclasses)
    of_dataclasses["exec"] = execute
    try:
        yield
    finally:
        del of_dataclasses["exec"]
    if not (sys.dont_write_bytecode or used.keys() <= known.keys()):
        with suppress(OSError):
            _write(file, used)


def _read(file: Path) -> dict[str, CodeType]:
    """What another start compiled; nothing if that was another Python, or if the file was spoiled."""
    try:
        data = file.read_bytes()
    except OSError:
        return {}
    begin = len(MAGIC_NUMBER) + HASH_BYTES
    if data[:begin] != MAGIC_NUMBER + source_hash(data[begin:]):
        return {}
    methods: dict[str, CodeType] = marshal.loads(memoryview(data)[begin:])  # noqa: S302 (as Python's own bytecode)
    return methods


def _write(file: Path, methods: dict[str, CodeType]) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    data, new = marshal.dumps(methods), file.with_name(f"{file.name}.{os.getpid()}")
    try:
        new.write_bytes(MAGIC_NUMBER + source_hash(data) + data)
        new.replace(file)
    finally:
        new.unlink(missing_ok=True)


if __name__ == "__main__":
    for name, module in (("serve", "mirror.commands.serve"), ("agent", "mirror.app")):
        with quick_loading(name):
            import_module(module)
