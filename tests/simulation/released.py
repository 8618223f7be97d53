"""Runs replicas of the last release in the current simulation, like a cluster during a rolling upgrade.

Its package is extracted from git and imported next to the current one. The two share no types, so every message
passes through both codecs, as it does between processes.
"""

import importlib
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from gossip.protocol.outputs import Conflict, Link, Publish, Reply, SaveEpoch, SaveKeys, Send, Unlink
from gossip.state.epoch import Epoch
from gossip.wire.codec import decode, encode
from tests.lab.cache import run
from tests.lifecycle.versions import V0_16

if TYPE_CHECKING:
    import random
    from types import ModuleType

    from gossip.config import Config
    from gossip.protocol.outputs import Output
    from gossip.wire.messages import Message, Sender

ROOT: Final = Path(__file__).parent.parent.parent
MODULES: Final = ("wire.codec", "config", "counters", "protocol.replica")


def unpack(directory: Path) -> None:
    """Extract the released package into an empty directory. Raises `FetchError` if this clone lacks the commit."""
    archive = directory / "gossip.tar"
    run("git", "archive", f"--output={archive}", V0_16, "gossip", directory=ROOT)
    shutil.unpack_archive(archive, directory)


class Released:
    """The modules of the released package, imported from the directory that it was unpacked into."""

    def __init__(self, directory: Path) -> None:
        todays = _take_modules()
        sys.path.insert(0, str(directory))
        try:
            self.codec, self.config, self.counters, self.replica = (
                importlib.import_module(f"gossip.{name}") for name in MODULES
            )
        finally:
            sys.path.remove(str(directory))
            _take_modules()
            sys.modules.update(todays)


def _take_modules() -> dict[str, ModuleType]:
    """Remove the package's modules from `sys.modules`, and return them."""
    names = [name for name in sys.modules if name.partition(".")[0] == "gossip"]
    return {name: sys.modules.pop(name) for name in names}


class ReleasedReplica:
    """Adapts a replica of the last release to the methods that the current simulation calls."""

    def __init__(self, released: Released, config: Config, counter: int, rng: random.Random) -> None:
        self.config = config
        self._encode, self._decode = released.codec.encode, released.codec.decode  # a module has no deep copy
        theirs = released.config.Config(
            config.name, zone=config.zone, publish_port=config.publish_port, router_port=config.router_port
        )
        self._replica = released.replica.Replica(
            theirs, counter=counter, rng=rng, counters=released.counters.Counters()
        )
        self.set = _ReleasedSet(self._replica.set)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_replica" not in self.__dict__:
            raise AttributeError(name)  # during a deep copy
        return getattr(self._replica, name)

    def join(self) -> tuple[Sender, Message]:
        return self._todays(*self._replica.join())

    def receive(self, sender: Sender, message: Message, now: float) -> list[Output]:
        cluster = self.config.cluster
        return self._outputs(self._replica.receive(*self._decode(cluster, encode(cluster, sender, message)), now))

    def start(self, now: float) -> list[Output]:
        return self._outputs(self._replica.start(now))

    def tick(self, now: float) -> list[Output]:
        return self._outputs(self._replica.tick(now))

    def leave(self, now: float) -> list[Output]:
        return self._outputs(self._replica.leave(now))

    def add(self, key: bytes, now: float) -> list[Output]:
        return self._outputs(self._replica.add(key, now))

    def remove(self, key: bytes, now: float) -> list[Output]:
        return self._outputs(self._replica.remove(key, now))

    def connected(self, name: str, now: float) -> list[Output]:
        return self._outputs(self._replica.connected(name, now))

    def disconnected(self, name: str, now: float) -> list[Output]:
        return self._outputs(self._replica.disconnected(name, now))

    def _todays(self, sender: Any, message: Any) -> tuple[Sender, Message]:
        cluster = self.config.cluster
        return decode(cluster, self._encode(cluster, sender, message))

    def _outputs(self, outputs: list[Any]) -> list[Output]:
        return list(map(self._output, outputs))

    def _output(self, output: Any) -> Output:  # noqa: PLR0911 - a table
        match type(output).__name__:
            case "Publish":
                return Publish(*self._todays(output.sender, output.message))
            case "Reply":
                return Reply(*self._todays(output.sender, output.message))
            case "Send":
                sender, message = self._todays(output.sender, output.message)
                return Send(sender, output.to, message)
            case "Link":
                return Link(output.to)
            case "Unlink":
                return Unlink(output.name)
            case "SaveEpoch":
                return SaveEpoch(output.counter)
            case "SaveKeys":
                return SaveKeys(output.counter, output.keys)
            case _:
                return Conflict(output.other)


class _ReleasedSet:
    """Adapts the last release's OR-set to the current `Epoch` type."""

    def __init__(self, held: Any) -> None:
        self._held = held

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_held" not in self.__dict__:
            raise AttributeError(name)
        return getattr(self._held, name)

    def at(self, owner: str) -> tuple[Epoch, int]:
        epoch, version = self._held.at(owner)
        return Epoch(epoch.counter, epoch.nonce), version
