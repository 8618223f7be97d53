"""Writes the list of the workloads' images, as the kubelet updates a mounted ConfigMap."""

import time

from mirror.prefetch.cover.workload_list import WorkloadList


def write_list(file, current, earlier=()):
    new = file.with_suffix(".new")
    new.write_text(WorkloadList.of(current, earlier, int(time.time())).text())
    new.replace(file)
