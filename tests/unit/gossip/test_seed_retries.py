"""How often a node without members looks for its seeds. Time is simulated."""

import asyncio
from contextlib import suppress
from itertools import pairwise

from gossip import Config, Node
from gossip.node import BOOT_S
from tests.support.simulated_time import run


def pauses_s(addresses):
    """The pause after each lookup, by the time of that lookup."""

    async def scene():
        node, now = Node(Config(name="new", seeds=("seeds.test:1",))), asyncio.get_running_loop().time
        began, times = now(), []

        async def look_up(_host):
            times.append(now() - began)
            return addresses

        node._resolver.look_up = look_up
        with suppress(TimeoutError):
            await asyncio.wait_for(node._contact_seeds(), 2 * BOOT_S)
        return {before: after - before for before, after in pairwise(times)}

    return run(scene())


def test_a_new_node_notices_within_a_second_that_its_dns_works_and_an_old_one_asks_rarely():
    pauses = pauses_s([])
    assert max(pause for at, pause in pauses.items() if at < BOOT_S) < 1
    assert min(pause for at, pause in pauses.items() if at > BOOT_S + 30) > 5


def test_seeds_that_resolve_but_do_not_answer_are_soon_asked_rarely():
    assert min(pause for at, pause in pauses_s(["192.0.2.1"]).items() if at > 30) > 5
