"""A cluster ages untended, and loses its registry and its lasting nodes. A test's name has its seed."""

import random
from asyncio import get_running_loop, sleep

import pytest

from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch.jobs import RETRIES_S
from tests.simulation.cover_world import HOUR, MB, MINUTE, world
from tests.support.simulated_time import run

SPACE = 100 * MB
KINDS = ("lasting", "worker", "worker", "worker", "worker")
REVISIONS = 3
ADVISED_BYTES_PER_S = 2000 * MB / MINUTE
"""The outage guide advises a minute of overlap per 2 GB."""


class Life:
    """Three services with their last revisions, two jobs, and an image that fits on no node."""

    def __init__(self, cluster, seed):
        self.cluster, self.rng = cluster, random.Random(seed)
        for kind in KINDS:
            self.add(kind)
        self.revisions = {name: [] for name in ("shop", "search", "billing")}
        self.jobs = [self.build("backup:latest"), self.build("yearly:1")]
        self.oversized = cluster.publish("model:1", 2 * SPACE)
        self.released_bytes = 0

    @property
    def current(self):
        return [images[-1] for images in self.revisions.values() if images]

    @property
    def earlier(self):
        return [image for images in self.revisions.values() for image in images[-REVISIONS:-1]]

    def add(self, kind):
        return self.cluster.add(kind, SPACE, self.rng.choice("ab"))

    def build(self, name):
        return self.cluster.publish(name, self.rng.randint(8, 22) * MB, is_private=self.rng.random() < 0.5)

    def worker(self):
        return self.rng.choice([each for each in self.cluster.machines if each.name.startswith("worker")])

    def schedule(self):
        for image in self.current:
            if not any(image in each.running for each in self.cluster.machines):
                self.worker().run(image)

    def check_fetches(self):
        """Between releases and full disks, a node may fetch a copy again only if a more needed one displaced it."""
        fetches = self.cluster.fetches - self.cluster.displaced
        assert max(fetches.values(), default=0) <= 1, "a node fetches a copy in a loop"
        self.cluster.fetches.clear()
        self.cluster.displaced.clear()

    def release(self):
        self.check_fetches()
        name, images = self.rng.choice(list(self.revisions.items()))
        for machine in self.cluster.machines if images else ():
            machine.end(images[-1])
        images.append(self.build(f"{name}:v{len(images)}"))
        self.released_bytes += max(images[-1].sizes.values())
        self.schedule()
        self.cluster.list([*self.current, *self.jobs, self.oversized], self.earlier)

    async def run_for(self, image, seconds):
        machine = self.worker()
        machine.run(image)
        await sleep(seconds)
        machine.end(image)

    async def job(self):
        self.jobs[0] = self.build("backup:latest")  # the tag moves
        await self.run_for(self.jobs[0], 5)

    async def preview(self):
        await self.run_for(self.build(f"shop:preview-{self.released_bytes}"), 5 * MINUTE)

    async def cleaner(self):
        for machine in self.cluster.machines:
            machine.clean()

    async def pods_fill_a_disk(self):
        machine = self.rng.choice(self.cluster.machines)
        self.check_fetches()
        machine.resize(SPACE // 2)
        await sleep(2 * MINUTE)
        machine.resize(SPACE)

    async def restart(self):
        machines = self.rng.sample(self.cluster.machines, self.rng.randint(1, len(KINDS)))
        for machine in machines:
            machine.stop()
        for machine in machines:
            await sleep(10)
            machine.start()

    async def replace(self, pause_s):
        for machine in list(self.cluster.machines):
            self.add(machine.name.partition("-")[0])
            self.cluster.delete(machine)
            self.schedule()
            await sleep(pause_s)

    async def age(self, fills):
        events = (self.job, self.preview, self.cleaner, self.pods_fill_a_disk, self.restart)
        until = self.released_bytes + fills * SPACE
        while self.released_bytes < until:
            for event in self.rng.sample(events, len(events)):
                self.release()
                await sleep(self.rng.uniform(1, 8) * MINUTE)
                await event()

    async def check_outage(self):
        cluster = self.cluster
        await self.cleaner()
        await sleep(HOUR / 2)
        await self.cleaner()
        cluster.is_down = True
        await self.check_pulls()
        assert Obstacle.NO_SPACE.nodes(cluster.machines[0].node, self.oversized.name)
        cluster.delete(*(each for each in cluster.machines if each.name.startswith("lasting")))
        await self.check_pulls()
        successor, before = self.add("lasting"), cluster.displaced.copy()
        await sleep(HOUR / 4)
        assert all(successor in cluster.holders(image) for image in self.current)
        # On a full node, the repair of a more needed image can displace the last copy of an earlier revision.
        await self.check_pulls(displaced={digest for _, digest in cluster.displaced - before})
        cluster.is_down = False

    async def check_pulls(self, displaced=()):
        cluster = self.cluster
        for image in (*self.current, *self.jobs, *(each for each in self.earlier if each.digest not in displaced)):
            assert cluster.pull_in_outage(image.name) is image
        for name in {each.name for each in cluster.images.values()}:
            assert await cluster.is_reported_covered(name) == bool(cluster.pull_in_outage(name)), name


class MaintainedLife(Life):
    """Large images on roomy disks, with two lasting nodes. The registry deletes each image that a release replaces."""

    def __init__(self, cluster, seed):
        super().__init__(cluster, seed)
        self.add("lasting")
        cluster.copy_bytes_per_s = 1.25 * ADVISED_BYTES_PER_S

    @property
    def promised(self):
        return [*self.current, *self.earlier, *self.jobs, self.oversized]

    def add(self, kind):
        return self.cluster.add(kind, 50_000 * MB, self.rng.choice("ab"))

    def build(self, name):
        return self.cluster.publish(name, self.rng.randint(500, 2000) * MB, is_private=self.rng.random() < 0.5)

    async def month(self):
        """Something happens every third day. The clock skips the quiet time in between."""
        for _ in range(10):
            self.release()
            await self.rng.choice((self.job, self.preview, self.restart, self.replace_worker))()
            await sleep(HOUR / 4)
            await self.cleaner()
            for image in self.earlier:
                self.cluster.registry.pop(image.name, None)
                self.cluster.registry.pop(image.digest, None)
            get_running_loop().jump(73 * HOUR)

    async def replace_worker(self):
        self.cluster.delete(self.worker())
        self.add("worker")
        self.schedule()

    async def replace_lasting_nodes(self, *, is_rolling):
        old = [each for each in self.cluster.machines if each.name.startswith("lasting")]
        for group in [[each] for each in old] if is_rolling else [old]:
            for _ in group:
                self.add("lasting")
            await sleep(sum(sum(each.sizes.values()) for each in self.promised) / ADVISED_BYTES_PER_S)
            self.cluster.delete(*group)


@pytest.mark.parametrize(
    ("seed", "months"),
    [(0, 2), *(pytest.param(n, 12, marks=(pytest.mark.release, pytest.mark.weekly)) for n in range(5))],
)
def test_no_image_is_lost_if_the_lasting_nodes_are_replaced_monthly_with_the_advised_overlap(tmp_path, seed, months):
    async def scene():
        async with world(tmp_path, prefetch_copies_nodes=("lasting-*",)) as cluster:
            life = MaintainedLife(cluster, seed)
            outage = life.rng.randrange(months)
            for month in range(months):
                await life.month()
                cluster.is_down = month == outage
                await life.replace_lasting_nodes(is_rolling=month % 2 == 0)
                await life.check_pulls()
                for image in life.promised:
                    assert any(each.name.startswith("lasting") for each in cluster.holders(image)), (month, image.name)
                cluster.is_down = False

    run(scene())


@pytest.mark.parametrize(
    ("seed", "fills"), [(0, 3), *(pytest.param(n, 15, marks=pytest.mark.release) for n in range(20))]
)
def test_an_aged_cluster_serves_every_running_and_listed_image_that_fits(tmp_path, seed, fills):
    async def scene():
        async with world(tmp_path, prefetch_copies_nodes=("lasting-*",)) as cluster:
            life = Life(cluster, seed)
            await life.age(fills)
            await life.check_outage()
            for pause_s in life.rng.sample((0, 8 * MINUTE), 2):
                await life.replace(pause_s)
                await life.age(1)
                await life.check_outage()
            await sleep(HOUR)  # the pause of a copy that was lost twice
            life.check_fetches()
            await sleep(max(RETRIES_S) + HOUR)
            assert not cluster.fetches, "copies keep displacing each other"

    run(scene())
