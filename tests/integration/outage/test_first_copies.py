"""A listed image's copy has every index entry for its platform, and leaves half of a pull limit to pods."""

import pytest

from tests.integration.agents import ROUTER_PORT, Agent
from tests.integration.containerd.pinning import leased
from tests.integration.impatient import IMPATIENT
from tests.lab import front
from tests.lab.images import HERE
from tests.waiting import until

ALSO_HERE = {"amd64": "x86_64", "arm64": "aarch64"}[HERE]


@pytest.mark.timeout(300)
async def test_a_copy_stops_at_half_of_the_pull_limit_and_gets_its_second_entry_later(lab, monkeypatch):
    registry, [node], limit = await lab.add_registry(), await lab.add_nodes(1), 2
    architectures = HERE, ALSO_HERE, "s390x"
    image = await registry.publish("lib/app:1", [1000], architectures)

    def pulls():
        return [registry.requests_for(image.manifest(each)) for each in architectures]

    def with_limit(headers, forwarded=front._end_to_end):
        left = limit - sum(pulls()) - (headers.get("Docker-Content-Digest") == str(image.manifest()))
        return dict(forwarded(headers)) | {"RateLimit-Limit": f"{limit};w=3600", "RateLimit-Remaining": str(left)}

    async def is_complete():
        return await leased(node) == image.objects() | image.objects(ALSO_HERE)

    monkeypatch.setattr(front, "_end_to_end", with_limit)
    flags = "--prefetch-copies=1", f"--prefetch-copies-images={image.name}", "--disk-free-min=0"
    agent = Agent(node, f"{node.address}:{ROUTER_PORT}", [registry], flags, within=IMPATIENT)
    await agent.start()
    await until(lambda: "is not prefetched: half of the registry's pull limit" in agent.process.log(), 120)
    await node.collect_garbage()
    assert node.content() == image.objects()
    assert pulls() == [1, 0, 0]

    limit = 100
    await agent.process.stop()  # which ends the pause after the failure
    await agent.start()
    await until(is_complete, 120)
    assert pulls() == [1, 1, 0]
