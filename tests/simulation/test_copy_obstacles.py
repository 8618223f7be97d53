"""Spare copies beside the kill switch, a full disk and the lasting nodes of another platform."""

from asyncio import sleep

from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.p2p.cluster.keys import content_key
from mirror.prefetch.cover.copies import MANY_HOLDERS
from mirror.pull.policy import Policy
from mirror.stores.spare_copies import Need
from tests.simulation.cover_world import MINUTE, world
from tests.support.simulated_time import run

REPAIR_S = 10 * MINUTE


def test_copies_stay_needed_while_mirroring_is_off(tmp_path):
    async def play():
        async with world(tmp_path) as cluster:
            machine, image = cluster.add(), cluster.publish("job:1")
            cluster.list([image])
            await sleep(REPAIR_S)
            cluster.policy = Policy(mirroring=False)
            await sleep(REPAIR_S)
            assert machine.needs == {image.digest: Need.LISTED}
            cluster.set(prefetch_copies=0)
            await sleep(REPAIR_S)
            assert not cluster.holders(image)

    run(play())


def test_a_popular_image_gets_a_lasting_copy_although_another_lasting_node_has_its_root(tmp_path):
    async def play():
        async with world(tmp_path, prefetch_copies_nodes=("lasting-*",)) as cluster:
            lasting, image = cluster.add("lasting"), cluster.publish("app:1")
            cluster.add().run(image)
            for number in range(MANY_HOLDERS):
                cluster.gossip.add(f"holder-{number}").add_all(map(content_key, image.sizes))
            cluster.gossip.add("lasting-arm").add(content_key(image.digest))
            await sleep(REPAIR_S)
            assert lasting in cluster.holders(image)

    run(play())


def test_a_node_whose_job_finds_the_disk_full_says_so_and_another_steps_in(tmp_path):
    """With Docker and the layout store, nothing checks the space before the job does."""

    async def play():
        async with world(tmp_path, prefetch_copies_nodes=("lasting-*",)) as cluster:
            full, user, other, image = cluster.add("lasting"), cluster.add(), cluster.add(), cluster.publish("app:1")

            def fail_due_jobs(due=full.jobs.next):
                while job := due():
                    full.jobs.fails(job.image, "the disk is 80 % full", obstacle=Obstacle.NO_SPACE)

            full.jobs.next = fail_due_jobs
            user.run(image)
            await sleep(REPAIR_S)
            assert Obstacle.NO_SPACE.nodes(user.node) == [full.name]
            assert cluster.holders(image) == [user, other]

    run(play())
