"""Members that come and go. They exist only in the reports of one real member, and their addresses do not answer."""

import asyncio
import os
from dataclasses import replace
from itertools import count

from gossip.protocol.outputs import Send
from gossip.state.epoch import Epoch
from gossip.state.membership import Claim, Status
from gossip.state.or_set import Snapshot
from gossip.wire.messages import Deltas, Members
from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import TagFact, TagKey, content_key
from tests.integration.agents import observer
from tests.waiting import until

AT_ONCE, TAGS = 100, 10
_numbers = count(1)


async def come_and_go(lab, agents, total: int, now: int) -> None:
    """Each member has `TAGS` images of its own. A tenth of them reuse a name, and a third fail instead of leaving."""
    names, subnet = {each.node.name for each in agents}, lab.gateway.rpartition(".")[0]
    async with observer(lab) as reporter:
        await until(lambda: names <= {each.name for each in reporter.members()}, 300)
        targets = [each for each in reporter.members() if each.name in names]

        def report(message) -> None:
            reporter._perform([Send(reporter._replica.sender(), each, message) for each in targets])

        for _ in range(total // AT_ONCE):
            group = []
            for index, number in zip(range(AT_ONCE), _numbers, strict=False):
                name = f"node-{number}.cluster.test" if index % 10 else f"pool-{index}"
                group.append(replace(reporter.me, name=name, address=f"{subnet}.{150 + index}", epoch=Epoch(number, 1)))
            report(Members(tuple(map(Claim, group))))
            report(Deltas(tuple(_content_of(each, now) for each in group)))
            await asyncio.sleep(0.5)
            await asyncio.gather(*(each.fetch("livez") for each in agents))  # a busy agent sets the pace
            gone = (replace(each, status=Status.LEFT if index % 3 else Status.DOWN) for index, each in enumerate(group))
            report(Members(tuple(map(Claim, gone))))
        await asyncio.sleep(1)


def _content_of(member, now: int) -> Snapshot:
    images = [Digest.of(os.urandom(8)) for _ in range(TAGS)]
    tags = (TagKey(TagFact.VERIFIED, now, each, f"ci.test/{member.name}:{each.hex[:40]}".encode()) for each in images)
    keys = [*map(content_key, images), *(each.key for each in tags)]
    return Snapshot(member.name, member.epoch, len(keys), tuple(enumerate(keys, 1)))
