"""Builds a cluster on one machine from real components, for tests that must not use mocks.

    async with Lab.open() as lab:
        registry = await lab.add_registry("registry.test")
        image = await registry.publish("lib/app:v1", layer_bytes=[5_000_000])
        one, two = await lab.add_nodes(2)
        await one.pull(image.name, via="cri")
        assert image.objects() <= one.content()
        registry.forget()
        await registry.stop()

Each node is a network namespace with its own address and a real containerd. Each registry is a real docker-registry
behind a proxy, the *front*, which counts the bytes that it sends. A `Lab` owns all of these, needs root, and stops
everything when it is closed. The next run removes whatever a crashed run left behind.

The containerd is of version 2, unless `tests.lab.fetch_containerd` was told to use another.

Every wait has a timeout. The report of a failed test includes the output of the processes.
"""

from tests.lab.images import Image
from tests.lab.lab import Lab
from tests.lab.node import Node, PullError
from tests.lab.process import Process
from tests.lab.registry import Login, Registry
from tests.lab.requirements import require

__all__ = ["Image", "Lab", "Login", "Node", "Process", "PullError", "Registry", "require"]
