"""A long backlog of spare copies leaves the queue open, and failures keep their pauses."""

from collections import Counter

from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch.cover.copy_jobs import CopyJobs
from mirror.prefetch.jobs import ENDED_MAX, JobQueue, JobRequest, Source
from mirror.stores.spare_copies import Need


def listed(count):
    return [JobRequest(f"listed-{number}", Source.COPIES, need=Need.LISTED) for number in range(count)]


def test_a_backlog_delays_neither_a_running_images_copy_nor_a_command():
    queue = JobQueue(lambda: 0.0)
    jobs = CopyJobs(queue)
    jobs.replace(listed(2000), 0)
    jobs.replace([*listed(2000), JobRequest("running", Source.COPIES, need=Need.RUNNING)], 0)
    assert queue.next().image == "running"
    assert queue.add(JobRequest("command", Source.COMMAND))


def test_more_failures_than_the_queue_remembers_keep_their_growing_pauses():
    now, tries, requests = 0, Counter(), listed(ENDED_MAX + 20)
    queue = JobQueue(lambda: now)
    jobs = CopyJobs(queue)
    for now in range(0, 6 * 3600, 300):
        jobs.replace(requests, now)
        while job := queue.next():
            tries[job.image] += 1
            queue.fails(job.image, "refused")
            jobs.feed(now)
    assert tries == {each.image: 3 for each in requests}


def test_only_another_answer_of_the_registry_replaces_its_verdict():
    now, [request], seen = 0, listed(1), []
    queue = JobQueue(lambda: now)
    jobs = CopyJobs(queue)
    jobs.add(request, now)
    for obstacle in (Obstacle.UNAVAILABLE, Obstacle.DELETED, Obstacle.UNAVAILABLE, Obstacle.REFUSED):
        now += 1
        queue.fails(request.image, "any text", obstacle=obstacle)
        jobs.feed(now)
        seen.append(jobs.failure(request))
    assert seen == [Obstacle.UNAVAILABLE, Obstacle.DELETED, Obstacle.DELETED, Obstacle.REFUSED]


def test_a_restore_that_succeeds_without_the_layers_is_a_failed_copy_and_keeps_its_result_for_the_command():
    queue, [request] = JobQueue(lambda: 0.0), listed(1)
    jobs = CopyJobs(queue)
    jobs.add(request, 0)
    queue.add(JobRequest(request.image, Source.RESTORE))
    queue.ends(request.image, reason="refused", obstacle=Obstacle.REFUSED)
    jobs.feed(1)
    assert (jobs.take_arrived(), jobs.failure(request)) == ([], Obstacle.REFUSED)
    assert (queue.next(), queue.get(request.image).reason) == (None, "refused")
    jobs.retry(lambda _image, obstacle: obstacle is Obstacle.REFUSED)
    jobs.feed(2)
    assert queue.next().sources == {Source.COPIES}
