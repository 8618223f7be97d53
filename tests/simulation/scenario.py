"""Generates a random cluster and a sequence of faults from a seed.

Each seed uses only a few kinds of fault ("swarm testing": Groce et al., ISSTA 2012), which exposes bugs that another
kind would mask. A scenario is plain data, so a failing one can be shrunk.
"""

import math
import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

LATENCY_S: Final = (0.0002, 0.1)
"""The range of one-way latency, from one rack to two continents."""
JITTER: Final = 0.5
SIZES: Final = ((2, 15), (3, 35), (4, 25), (5, 13), (6, 5), (8, 3), (10, 2), (12, 1), (20, 0.3))
"""Cluster sizes and their weights. Three members find nearly every bug, at a hundredth of the cost of thirty."""
CALM_S: Final = 15.0
"""The time between the steps of a calm scenario, in which each fault is resolved before the next."""
HOUR_S: Final = 3600.0


@dataclass(frozen=True, slots=True)
class Step:
    """An action at a simulated time: a method of `tests.simulation.stage.Stage`, and its arguments."""

    at_s: float
    what: str
    arguments: tuple[Any, ...] = ()
    options: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        arguments = [*map(repr, self.arguments), *(f"{name}={value!r}" for name, value in self.options.items())]
        return f"{self.at_s:8.2f} s  {self.what}({', '.join(arguments)})"


@dataclass(frozen=True, slots=True)
class Scenario:
    """A cluster and its faults.

    `keys` has each member's initial number of keys, and `released` the members that start on the last release.
    `members_max` overrides the limit of the member list.
    """

    seed: int
    latency_s: float
    keys: dict[str, int]
    released: frozenset[str]
    members_max: int | None
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        old = f", the released version on {', '.join(sorted(self.released))}" if self.released else ""
        limit = f", at most {self.members_max} on record" if self.members_max else ""
        keys = ", ".join(f"{name}: {keys}" for name, keys in self.keys.items())
        head = f"{len(self.keys)} members at {self.latency_s * 1000:.1f} ms{old}{limit}; keys {keys}"
        return "\n".join([head, *map(str, self.steps)])


def draw(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    return _Draw(seed).scenario()


class _Draw:
    """Builds one random scenario."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._rng = rng = random.Random(f"{seed} scenario")
        size = rng.choices(*zip(*SIZES, strict=True))[0]
        self._names = [f"n{number}" for number in range(size)]
        self._latency_s = _log_uniform(rng, *LATENCY_S)
        self._keys = {name: int(_log_uniform(rng, 1, 30)) for name in self._names}
        self._steps: list[Step] = []
        self._now = 0.0
        self._calm = rng.random() < 0.04
        self._mixed = rng.random() < 0.08
        self._spot = rng.random() < 0.02
        self._fresh = size

    def scenario(self) -> Scenario:
        rng = self._rng
        released = frozenset(name for name in self._names if rng.random() < 0.5) if self._mixed else frozenset()
        if rng.random() < 0.04 and not self._mixed:
            self._keys[rng.choice(self._names)] = int(_log_uniform(rng, 500, 10_000))
        if rng.random() < 0.2:
            self._step("busy", rng.choice(self._names), _log_uniform(rng, 0.005, 0.2))
        members_max = None
        if self._spot:
            members_max = 2 * len(self._names) + 6
            self._spot_market(members_max)
        else:
            kinds = [kind for kind in KINDS if rng.random() < 0.25] or [rng.choice(KINDS)]
            self._wait(_log_uniform(rng, 0.1, 10))
            for _ in range(rng.randint(1, 3) if self._calm else rng.randint(2, 8)):
                rng.choice(kinds)(self)
                self._wait(CALM_S if self._calm else rng.expovariate(1))
        steps = tuple(sorted(self._steps, key=lambda step: step.at_s))
        return Scenario(self._seed, self._latency_s, self._keys, released, members_max, steps)

    def _wait(self, duration_s: float) -> None:
        self._now = round(self._now + duration_s, 3)

    def _step(self, what: str, *arguments: Any, later_s: float = 0.0, **options: Any) -> None:
        self._steps.append(Step(round(self._now + later_s, 3), what, arguments, options))

    def _one(self) -> str:
        return self._rng.choice(self._names)

    def _some(self) -> tuple[str, ...]:
        return tuple(self._rng.sample(self._names, self._rng.randint(1, max(1, len(self._names) // 2))))

    # Kinds of fault.

    def change(self) -> None:
        """A member adds and removes keys."""
        self._step(
            "change",
            self._one(),
            self._rng.randrange(100),
            int(_log_uniform(self._rng, 1, 300)),
            self._rng.randrange(20),
        )

    def crash(self) -> None:
        """A process crashes or a machine loses power, and usually restarts."""
        for name in self._some() if self._rng.random() < 0.3 else (self._one(),):
            self._step("crash", name, silently=self._rng.random() < 0.5, lose_epoch=self._rng.random() < 0.2)
            if self._rng.random() < 0.7:
                self._step("start", name, later_s=_log_uniform(self._rng, 0.05, 15))

    def update(self) -> None:
        """A rolling update: members leave and restart with changed keys."""
        version = self._rng.choice(("released", "today")) if self._mixed else "today"
        for name in self._some():
            self._step("leave", name)
            self._wait(_log_uniform(self._rng, 0.1, 2))
            self._step("start", name, changed=self._rng.randrange(4), version=version)
            self._wait(_log_uniform(self._rng, 0.1, 2))

    def stall(self) -> None:
        """Processes pause."""
        for name in self._some():
            self._step("stall", name, _log_uniform(self._rng, 0.1, 20))

    def partition(self) -> None:
        """The network is partitioned for a while."""
        self._step("part", self._some())
        self._step("join", later_s=_log_uniform(self._rng, 0.2, 40))

    def firewall(self) -> None:
        """A firewall blocks some ports of a member for a while, for all clients or for some."""
        ports = self._rng.choice((("publish",), ("router",), ("publish", "router")))
        clients = None if self._rng.random() < 0.6 else self._some()
        self._step("close", self._one(), ports, clients)
        self._step("open", later_s=_log_uniform(self._rng, 0.5, 20))

    def shut(self) -> None:
        """A member permanently accepts no connections, but can still open them."""
        self._step("shut", self._one())

    def loss(self) -> None:
        """Messages are lost and duplicated for a while."""
        self._step("lose", self._rng.uniform(0, 0.3), self._rng.uniform(0, 0.1))
        self._step("lose", 0.0, 0.0, later_s=_log_uniform(self._rng, 0.5, 10))

    def revert(self) -> None:
        """A virtual machine is restored from a snapshot with its memory."""
        name = self._one()
        self._step("snapshot", name)
        self._wait(_log_uniform(self._rng, 0.1, 10))
        self._step("change", name, self._rng.randrange(100), self._rng.randint(1, 30), self._rng.randrange(3))
        self._step("revert", name, later_s=_log_uniform(self._rng, 0.1, 10))

    def replace(self) -> None:
        """A machine is replaced by one with a new name, sometimes at the same address."""
        gone = self._rng.choice(self._names)
        if len(self._names) < 2 or gone == self._names[0]:
            return
        self._names.remove(gone)
        fresh = f"n{self._fresh}"
        self._fresh += 1
        if self._rng.random() < 0.2:
            self._step("leave", gone)
        else:
            self._step("crash", gone, silently=self._rng.random() < 0.5)
        wait_s = _log_uniform(self._rng, 0.05, 10)
        self._step("replace", gone, fresh, same_address=self._rng.random() < 0.6, later_s=wait_s)
        self._names.append(fresh)

    def sleep(self) -> None:
        """All machines sleep for up to 30 hours."""
        self._step("sleep", _log_uniform(self._rng, 0.01, 30) * HOUR_S)

    def _spot_market(self, members_max: int) -> None:
        """Replace machines over several days, until more names have been used than the member list can hold."""
        while self._fresh < members_max + 2:
            self.replace()
            self._wait(self._rng.uniform(0.5, 2))
            if self._rng.random() < 0.2:
                self._wait(CALM_S)
                self.sleep()


KINDS: Final[tuple[Callable[[_Draw], None], ...]] = (
    _Draw.change,
    _Draw.crash,
    _Draw.update,
    _Draw.stall,
    _Draw.partition,
    _Draw.firewall,
    _Draw.shut,
    _Draw.loss,
    _Draw.revert,
    _Draw.replace,
    _Draw.sleep,
)


def _log_uniform(rng: random.Random, least: float, most: float) -> float:
    """Return a log-uniform random number in a range."""
    return round(math.exp(rng.uniform(math.log(least), math.log(most))), 4)
