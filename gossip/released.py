"""Import paths of earlier releases: they go on working, and lead to where things are now.

A program that says `from gossip.or_set import Delta` runs with this release too. The project's own code uses today's
paths only. Nothing here is loaded for `mirror` until somebody asks for a former path of it (`mirror.compat`).
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


class FormerPaths(MetaPathFinder, Loader):
    """Makes a module for each path that there was. It stands last in `sys.meta_path`, so real modules win.

    `modules` leads from a former module to the one that has its names now; `names` from a former `module.name` to
    today's, where the name changed or went elsewhere.
    """

    def __init__(self, modules: Mapping[str, str], names: Mapping[str, str]) -> None:
        self._modules = modules
        self._names = names

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in self._modules:
            return None
        return ModuleSpec(fullname, self, is_package=any(path.startswith(f"{fullname}.") for path in self._modules))

    def exec_module(self, module: ModuleType) -> None:
        """Copy the successor's names into the former module, so that `dir()` and `import *` find them."""
        former, now = module.__name__, import_module(self._modules[module.__name__])
        # A package keeps its own name, because Python looks for its modules below that name.
        name = former if hasattr(module, "__path__") else now.__name__
        vars(module).update(__getattr__=self.names_of(former), __name__=name)
        for name, value in list(vars(now).items()):
            path = f"{former}.{name}"
            if path in self._modules:
                # Importing a module binds its name in the package. Do that first, so that a function of that name wins.
                import_module(path)
                if isinstance(value, ModuleType) or not hasattr(now, "__path__"):
                    continue
            if (name == "__all__" or not name.startswith("__")) and path not in self._names:
                vars(module)[name] = value

    def names_of(self, former: str) -> Callable[[str], object]:
        """The `__getattr__` of a former module, of a package that has its name now, and of one that lost some names."""

        def find(name: str) -> object:
            if is_special(former, name):
                raise AttributeError(name)
            if f"{former}.{name}" not in self._names and former not in self._modules:
                raise AttributeError(f"module {former!r} has no attribute {name!r}")
            module, _, now = self._names.get(f"{former}.{name}", f"{self._modules.get(former)}.{name}").rpartition(".")
            return getattr(import_module(module), now)

        return find


def is_special(module: str, name: str) -> bool:
    """Whether Python itself asks for the name: `__path__`, or a module of a package before it is imported."""
    return name.startswith("__") or (hasattr(sys.modules[module], "__path__") and bool(find_spec(f"{module}.{name}")))


MODULES: Final[Mapping[str, str]] = {
    "gossip.cell": "gossip.state.cell",
    "gossip.channel": "gossip.network.channel",
    "gossip.codec": "gossip.wire.codec",
    "gossip.comparison": "gossip.protocol.comparison",
    "gossip.content": "gossip.protocol.owner_sets",
    "gossip.conversation": "gossip.network.questions",
    "gossip.detector": "gossip.protocol.failure_detector",
    "gossip.dissemination": "gossip.protocol.dissemination",
    "gossip.encounter": "gossip.protocol.member_records",
    "gossip.epoch_file": "gossip.network.epoch_file",
    "gossip.exchange": "gossip.protocol.anti_entropy",
    "gossip.fields": "gossip.wire.fields",
    "gossip.gaps": "gossip.protocol.gaps",
    "gossip.index": "gossip.state.index",
    "gossip.listening": "gossip.protocol.links",
    "gossip.lookup": "gossip.state.lookup",
    "gossip.membership": "gossip.state.membership",
    "gossip.messages": "gossip.wire.messages",
    "gossip.or_set": "gossip.state.or_set",
    "gossip.outputs": "gossip.protocol.outputs",
    "gossip.overlay": "gossip.state.overlay",
    "gossip.payload": "gossip.wire.payload",
    "gossip.replica": "gossip.protocol.replica",
    "gossip.resolver": "gossip.network.resolver",
    "gossip.state": "gossip.protocol.replica_state",
    "gossip.transfer": "gossip.protocol.snapshot_parts",
    "gossip.transport": "gossip.network.transport",
    "gossip.zap": "gossip.network.zap",
}
# Limits of rules that are gone: nothing is kept back, or waits, for their sake any more.
BYTES_MAX: Final = 0
PER_OWNER_MAX: Final = 0
WHOLE_DELAY_S: Final = 0.0

NAMES: Final[Mapping[str, str]] = {
    "gossip.content.Content": "gossip.retired.Content",
    "gossip.encounter.Encounters": "gossip.retired.Encounters",
    "gossip.exchange.Exchange": "gossip.retired.Exchange",
    "gossip.gaps.Gaps": "gossip.retired.Gaps",
    "gossip.membership.Membership": "gossip.retired.Membership",
    "gossip.simulated_network.Host": "gossip.retired.Host",
    "gossip.content.WHOLE_DELAY_S": "gossip.released.WHOLE_DELAY_S",
    "gossip.gaps.BYTES_MAX": "gossip.released.BYTES_MAX",
    "gossip.gaps.PER_OWNER_MAX": "gossip.released.PER_OWNER_MAX",
    "gossip.membership.SERVER_KEY_BYTES": "gossip.config.SERVER_KEY_BYTES",
}

FORMER: Final = FormerPaths(MODULES, NAMES)
sys.meta_path.append(FORMER)
