"""Outage cover: keeps spare copies of the images that workloads need, so that pods start without the registry.

An image takes this way from the list to its pin:

1. List. A pod reads the workloads from the Kubernetes API (`workload_job`), finds the images in their pod
   templates (`workload_images`), and stores the names in a ConfigMap (`workload_list`). It may also find their pull
   secrets (`workload_pulls`), have them checked (`workload_secrets`), and add the result (`secret_findings`).
2. Read. Each agent merges that list with the names in its settings (`listed`).
3. Resolve. The listed names and the running containers become digests for this node's platform (`wanted_images`).
4. Decide. Each node computes from the index whether it should add a copy (`copies`). If no node has the image, one
   node is chosen (`first_copies`), and looks it up at the registry (`lookups`), within the pull limit (`manifests`).
   That is the pod's own node if it has lent a password there (`lent_passwords`).
   A new lasting node also copies what its peers hold (`extra_copies`).
5. Queue. The decisions become prefetch jobs, a few at a time, with growing pauses after failures (`copy_jobs`).
6. Pin. The prefetch worker stores the blobs in containerd, without unpacking them (`pinned_copies`). The store keeps
   them while the disk has space (`mirror.stores.spare_copies`).

`copying` repeats steps 3 to 5, so read it first. `mirror.admin.coverage` reports the result.
"""
