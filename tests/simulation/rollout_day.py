"""Simulates a day of rollouts, and measures how much of what nodes prefetch is then used by a pod.

    python -m tests.simulation.rollout_day [--seeds N]

Each of 24 nodes (4 of another architecture) runs the real code of `mirror.prefetch.following`. Gossip is instant, a
pull takes 30 s, and a pod is ready 30 s after its start. All images have the same size. The day has:

- DaemonSets with versions, commit hashes, digests and a moving tag: ten plain rollouts, one that is rolled back when it
  is complete, one that is abandoned after its first node, and a canary that is promoted after three hours;
- Deployments with 3, 8 and 16 replicas that the scheduler spreads: four rollouts each, and a canary that is never
  promoted;
- postgres 15 and 16 side by side, with pods that move to other nodes, and a patch release for each;
- CI jobs on four nodes, which pull 300 tags of a repository that a Deployment uses too.
"""

import argparse
import heapq
import itertools
import random
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from mirror.core.oci import Digest, parse_image_name
from mirror.p2p.cluster.images_in_use import PLATFORM, ClusterUses
from mirror.p2p.cluster.keys import Use, content_key, group_of
from mirror.prefetch.following import RolloutFollower
from mirror.prefetch.jobs import JobQueue
from mirror.prefetch.public import PublicImages
from mirror.prefetch.staging import STAGED_S
from mirror.pull.policy import Policy
from tests.support.prefetching import AcceptingChecker
from tests.unit.prefetch.shared_cluster import SharedCluster, SharedNode

if TYPE_CHECKING:
    from collections.abc import Iterator

    Process = Iterator[float]
    """Yields the seconds that it waits."""

HOUR = 3600.0
PULL_S, READY_S, STEP_S, IDLE_STEP_S = 30.0, 30.0, 15.0, 300.0
DAEMON_SETS, DEPLOYMENTS, SIDE_BY_SIDE, CI = "DaemonSets", "Deployments", "side by side", "CI and its Deployment"


def image(name: str, build: object = "") -> Use:
    digest = Digest.of(f"{name}{build}".encode())
    return Use(f"registry.test/{name}{digest if name.endswith('@') else ''}", digest)


class IndexedNode(SharedNode):
    """Finds the keys of a group without reading those of all nodes."""

    def add(self, key: bytes) -> None:
        if key not in self.keys:
            self.cluster.groups[group_of(key)][key] += 1
        super().add(key)

    def add_all(self, keys) -> None:
        for key in keys:
            self.add(key)

    def remove(self, key: bytes) -> None:
        self.cluster.groups[group_of(key)] -= Counter({key: int(key in self.keys)})
        super().remove(key)

    def keys_in_group(self, group: bytes) -> list[bytes]:
        return sorted(self.cluster.groups[group])


class Machine:
    """A node: its pods, its images, and a worker that stages one image at a time."""

    def __init__(self, day: Day, number: int) -> None:
        self.day, self.name = day, f"node-{number:02}"
        member = day.cluster.add(self.name, **{PLATFORM: "linux/arm64" if number >= 20 else "linux/amd64"}).me
        self.node = day.cluster.nodes[self.name] = IndexedNode(day.cluster, member)
        self.uses, self.wishes = ClusterUses(self.node), JobQueue(lambda: day.now)
        self.following = RolloutFollower(
            self.node,
            self.uses,
            self.wishes,
            repositories=lambda: ["*"],
            public=PublicImages(None, Policy, None),
            count=lambda result: day.counted.update([result]),
            clock=lambda: day.now,
            checker=AcceptingChecker(),
        )
        self.pods: list[Use] = []
        self.staged: dict[str, float] = {}  # the time at which each staged image expires
        self.fetching: tuple[str, float] | None = None

    def start(self, use: Use) -> Process:
        repository, reference = parse_image_name(use.image)
        self.following.pulls(repository, reference, use.digest)
        if not self.node.holds(content_key(use.digest)):
            was_staged = self.staged.pop(f"{repository}@{use.digest}", None) is not None
            self.day.used[self.day.kind(use.image)] += was_staged
            self.day.pulls[self.day.kind(use.image)] += 1
            self.node.add(content_key(use.digest))
            yield 1.0 if was_staged else PULL_S
        self.place(use)

    def place(self, use: Use) -> None:
        self.node.add(content_key(use.digest))
        self.pods.append(use)
        self._publish_uses()

    def stop(self, use: Use) -> None:
        self.pods.remove(use)
        self._publish_uses()

    def _publish_uses(self) -> None:
        self.uses.tell(set(self.pods))
        self.following.used(frozenset(self.pods))

    def work(self) -> None:
        now = self.day.now
        self.following.look()
        for name, until in list(self.staged.items()):
            needed = self.following.is_needed(name)
            if needed is False or (needed is None and until <= now):
                del self.staged[name]
        if self.fetching and self.fetching[1] <= now:
            name, self.fetching = self.fetching[0], None
            self.wishes.ends(name, seconds=PULL_S)
            if not self.node.holds(content_key(parse_image_name(name)[1])):  # otherwise a pod has taken over the pull
                self.staged[name] = now + STAGED_S
                self.day.fetched[self.day.kind(name)] += 1
                self.day.staged_max = max(self.day.staged_max, len(self.staged))
        while not self.fetching and (status := self.wishes.next()):
            if self.node.holds(content_key(parse_image_name(status.image)[1])):
                self.wishes.ends(status.image)
            else:
                self.wishes.pulls(status.image)
                self.fetching = status.image, now + PULL_S


class Day:
    """`fetched` and `used` count staged images by kind of workload; `pulls` counts pods whose node lacked the image."""

    def __init__(self, seed: int) -> None:
        self.now, self.rng = 0.0, random.Random(seed)
        self.cluster = SharedCluster()
        self.cluster.groups = defaultdict(Counter)
        self.fetched, self.used, self.pulls, self.counted = Counter(), Counter(), Counter(), Counter()
        self.staged_max = 0
        self.machines = [Machine(self, number) for number in range(24)]

    @staticmethod
    def kind(name: str) -> str:
        return {"ds": DAEMON_SETS, "app": DEPLOYMENTS, "db": SIDE_BY_SIDE, "ci": CI}[name.split("/")[1]]

    def share(self, kind: str) -> float:
        return self.used[kind] / max(1, self.fetched[kind])

    def run(self) -> Day:
        order = itertools.count()
        queue = [(0.0, next(order), each) for each in (*self._workloads(), self._agents())]
        while queue and queue[0][0] < 26 * HOUR:
            self.now, _, process = heapq.heappop(queue)
            if (pause := next(process, None)) is not None:
                heapq.heappush(queue, (self.now + pause, next(order), process))
        return self

    def _agents(self) -> Process:
        looked_at = 0.0
        while True:
            busy = self.cluster.groups[b"R"] or any(each.fetching for each in self.machines)
            if busy or self.now >= looked_at + IDLE_STEP_S:
                looked_at = self.now
                for each in self.machines:
                    each.work()
            yield STEP_S

    def _workloads(self) -> Iterator[Process]:
        yield self._daemon_set([image(f"ds/logs:2.{minor}.0") for minor in range(4)])
        yield self._daemon_set([image(f"ds/cni:main-{self._commit()}") for _ in range(4)])
        yield self._daemon_set([image("ds/csi@", build) for build in range(3)])
        yield self._daemon_set([image("ds/monitor:latest", build) for build in range(3)])
        yield self._daemon_set([image(f"ds/proxy:v1.{minor}") for minor in (1, 2, 1)])
        yield self._daemon_set_with_a_canary("abandoned", promoted=False)
        yield self._daemon_set_with_a_canary("promoted", promoted=True)
        for replicas in (3, 8, 16):
            yield self._deployment([image(f"app/web{replicas}:1.{minor}") for minor in range(5)], replicas)
        yield self._lasting_canary(image("app/web8:1.9"))
        for major in (15, 16):
            yield self._database(major)
        yield self._deployment([image(f"ci/shop:{self._commit()}") for _ in range(3)], 8)
        yield self._ci()

    def _commit(self) -> str:
        return f"{self.rng.getrandbits(40):010x}"

    def _pause(self, times: int) -> float:
        """Return a random pause, short enough that `times` of them fit into the day."""
        return self.rng.uniform(0.3, 1.0) * 20 * HOUR / times

    def _daemon_set(self, versions: list[Use]) -> Process:
        for each in self.machines:
            each.place(versions[0])
        for old, new in itertools.pairwise(versions):
            yield self._pause(len(versions) - 1)
            yield from self._replace(self.rng.sample(self.machines, len(self.machines)), old, new)

    def _replace(self, machines: list[Machine], old: Use, new: Use) -> Process:
        for each in machines:
            each.stop(old)
            yield from each.start(new)
            yield READY_S

    def _daemon_set_with_a_canary(self, name: str, *, promoted: bool) -> Process:
        old, new = image(f"ds/{name}:1.0"), image(f"ds/{name}:1.1")
        for each in self.machines:
            each.place(old)
        yield self._pause(2)
        first, *rest = self.rng.sample(self.machines, len(self.machines))
        yield from self._replace([first], old, new)
        yield 3 * HOUR if promoted else 300.0
        yield from self._replace(rest, old, new) if promoted else self._replace([first], new, old)

    def _deployment(self, versions: list[Use], replicas: int) -> Process:
        """A new pod starts before an old one stops. The scheduler spreads the pods of one version."""
        hosts = self.rng.sample(self.machines[:20], replicas)
        for each in hosts:
            each.place(versions[0])
        for old, new in itertools.pairwise(versions):
            yield self._pause(len(versions) - 1)
            before, hosts = hosts, self.rng.sample(self.machines[:20], replicas)
            for leaving, coming in zip(before, hosts, strict=True):
                yield from coming.start(new)
                yield READY_S
                leaving.stop(old)

    def _lasting_canary(self, canary: Use) -> Process:
        yield self._pause(1)
        yield from self.rng.choice(self.machines[:20]).start(canary)

    def _database(self, major: int) -> Process:
        """Six pods. Each hour one moves to another node, and at noon all are updated where they are."""
        version, hosts = image(f"db/postgres:{major}.1"), self.rng.sample(self.machines[:20], 6)
        for each in hosts:
            each.place(version)
        for hour in range(24):
            yield self.rng.uniform(0.5, 1.5) * HOUR
            hosts.pop(0).stop(version)
            hosts.append(self.rng.choice(self.machines[:20]))
            yield from hosts[-1].start(version)
            if hour == 12:
                old, version = version, image(f"db/postgres:{major}.2")
                yield from self._replace(hosts, old, version)

    def _ci(self) -> Process:
        for _ in range(300):
            yield self.rng.uniform(0, 260)
            runner, build = self.rng.choice(self.machines[:4]), image(f"ci/shop:{self._commit()}")
            yield from runner.start(build)
            yield 120.0
            runner.stop(build)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=5, help="how many days to simulate")
    days = [Day(seed).run() for seed in range(parser.parse_args().seeds)]
    print(f"{'a day, on average':<24} {'images fetched':>15} {'bytes then used':>16} {'pods that did not wait':>23}")
    for kind in (DAEMON_SETS, DEPLOYMENTS, SIDE_BY_SIDE, CI):
        fetched, used, pulls = (sum(getattr(day, what)[kind] for day in days) for what in ("fetched", "used", "pulls"))
        print(f"{kind:<24} {fetched / len(days):>15.0f} {used / max(1, fetched):>16.0%} {used / pulls:>23.0%}")
    print(f"most images staged on one node at a time: {max(day.staged_max for day in days)}")


if __name__ == "__main__":
    main()
