"""Starts the members of both sides, records their events, and filters their machines' packets."""

import asyncio
import base64
import itertools
import os
import re
import signal
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

from tests.lab.process import run

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.lab.network import Network

SIDES = ("gossip", "Serf")
EVENT = re.compile(r"(?:^event |serf: EventMember)(\w+):? (n\d+)")
LIMIT_S = 150.0


@dataclass
class Member:
    """A process, and what it has reported about each name, including its own."""

    process: asyncio.subprocess.Process
    joined_at: dict[str, float] = field(default_factory=dict)
    """Has only the names that the member lists now."""
    updated_at: dict[str, float] = field(default_factory=dict)
    failures: int = 0

    async def read(self) -> None:
        async for line in self.process.stdout:
            match EVENT.findall(line.decode()):
                case [("Join" | "Joined", name)]:
                    self.joined_at[name] = time.monotonic()
                case [("Leave" | "Left" | "Failed" as event, name)]:
                    self.joined_at.pop(name, None)
                    self.failures += event == "Failed"
                case [("Update", name)]:
                    self.updated_at[name] = time.monotonic()
        await self.process.wait()

    def cpu_s(self) -> float:
        threads = Path(f"/proc/{self.process.pid}").glob("task/*/schedstat")
        return sum(int(each.read_text().split()[0]) for each in threads) / 1e9

    def memory_mb(self) -> float:
        return int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") / 1e6


@dataclass
class Machine:
    """A network namespace, with its member of each side."""

    name: str
    namespace: str
    address: str
    members: dict[str, Member] = field(default_factory=dict)

    def inside(self, *command: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self.namespace}", *command]

    async def filter(self, rules: str = "") -> None:
        """Replace the rules for arriving packets. A rule for outgoing ones would report each loss to the sender."""
        chain = f"chain c {{ type filter hook input priority 0; iif lo accept; {rules}\n }}"
        await run(*self.inside("nft", f"flush ruleset; table ip t {{ {chain}; }}"))


class Cluster:
    """The running machines. The first two are the seeds."""

    def __init__(self, network: Network, serf: str) -> None:
        self.machines: list[Machine] = []
        self._network = network
        self._serf = serf
        self._secret = base64.b64encode(os.urandom(32)).decode()
        self._numbers = itertools.count(1)
        self._readers: list[asyncio.Task[None]] = []

    def members(self, side: str) -> list[Member]:
        return [machine.members[side] for machine in self.machines]

    async def add(self) -> Machine:
        """Start a machine, and wait until all members list each other."""
        number = next(self._numbers)
        machine = Machine(f"n{number}", *self._network.add_namespace(number))
        seeds = [each.address for each in self.machines[:2]]
        gossip = [sys.executable, "-m", f"{__package__}.member", machine.name, machine.address, self._secret]
        serf = [self._serf, "agent", f"-node={machine.name}", f"-bind={machine.address}", f"-encrypt={self._secret}"]
        commands = (gossip + [f"{seed}:29993" for seed in seeds], serf + [f"-retry-join={seed}" for seed in seeds])
        self.machines.append(machine)
        for side, command in zip(SIDES, commands, strict=True):
            process = await asyncio.create_subprocess_exec(
                *machine.inside(*command), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
            )
            member = machine.members[side] = Member(process)
            self._readers.append(asyncio.create_task(member.read()))
            # Starting a process takes CPU, which would delay the other side's join.
            took = await self.until(lambda each, side=side: each != side or agree(self.machines, side))
            if took[side] == inf:
                raise RuntimeError(f"{side}: {machine.name} does not join; exit code {process.returncode}")
        return machine

    def remove(self, machine: Machine, how: signal.Signals) -> None:
        self.machines.remove(machine)
        for member in machine.members.values():
            with suppress(ProcessLookupError):
                member.process.send_signal(how)

    async def update(self, machine: Machine) -> dict[str, float]:
        """Change a key or a tag, and return for each side how long the change took to reach all members."""
        for member in itertools.chain(*map(self.members, SIDES)):
            member.updated_at.clear()
        machine.members["gossip"].process.send_signal(signal.SIGUSR1)
        await asyncio.sleep(0.5)
        await run(*machine.inside(self._serf, "tags", "-set", f"news={time.monotonic()}"))

        def times(side: str) -> list[float]:
            return [member.updated_at.get(machine.name, inf) for member in self.members(side)]

        await self.until(lambda side: inf not in times(side))
        return {side: max(times(side)) - min(times(side)) for side in SIDES}

    async def filter(self, rules: str = "") -> None:
        await asyncio.gather(*(machine.filter(rules) for machine in self.machines))

    async def until(self, condition: Callable[[str], bool]) -> dict[str, float]:
        """Return for each side how long it took to meet the condition, or infinity after `LIMIT_S`."""
        began, took = time.monotonic(), dict.fromkeys(SIDES, inf)
        while inf in took.values() and (waited_s := time.monotonic() - began) < LIMIT_S:
            took |= {side: waited_s for side in SIDES if took[side] == inf and condition(side)}
            await asyncio.sleep(0.01)
        return took

    async def until_agreed(self) -> dict[str, float]:
        return await self.until(lambda side: agree(self.machines, side))

    async def close(self) -> None:
        for machine in list(self.machines):
            self.remove(machine, signal.SIGKILL)
        await asyncio.gather(*self._readers)


def agree(machines: list[Machine], side: str) -> bool:
    """Return whether the members on these machines list each other, and no others."""
    names = {machine.name for machine in machines}
    return all(machine.members[side].joined_at.keys() == names for machine in machines)
