"""Fetches images onto this node before a pod needs them.

Prefetch jobs (`jobs`) are created by a command, by a list in the settings, for a new node, for a detected rollout, and
for images with too few copies (`cover`). One worker runs the jobs one at a time, and pauses while pods pull.

A job either *pulls* or *stages* its image. A pulled image has its name in the runtime, so a pod starts without a pull.
A staged image has its content on the node but no name, so a pod still has to pull it with its own credentials. That
pull is fast, because it finds all layers in place.

An *update* is a gossiped statement that one image replaces another. A node that uses the old image *follows* the
rollout by staging the new one, if the setting `prefetch_rollouts` includes the repository.

A parameter named `wishes` is the queue of jobs, and a `wish` is a request for a job.

Read `jobs.py` first, and then `worker.py`.
"""
