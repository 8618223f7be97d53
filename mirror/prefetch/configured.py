"""Keeps the wishes equal to the images that are configured, also while that changes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NoReturn

from mirror.core.ticks import to_tick
from mirror.prefetch.jobs import Source, Wish

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from mirror.prefetch.jobs import Wishes

START_S: Final = 10.0
"""How long an agent that starts waits: on plain machines the runtime is led to it only now, and would get all images
from the registry until then."""
LOOK_S: Final = 2.0
"""How soon a change counts."""
AGAIN_S: Final = 600.0
"""How often images are looked for that were there: a kubelet may have deleted them."""


async def follow_configuration(wishes: Wishes, images: Callable[[], Sequence[str]]) -> NoReturn:
    """Wish for the `images` of the settings, until cancelled."""
    await asyncio.sleep(START_S)
    known: tuple[str, ...] = ()
    looked_at = float("-inf")
    clock = asyncio.get_running_loop().time
    while True:
        now = tuple(images())
        for image in known:
            if image not in now:
                wishes.withdraw(Wish(image, Source.CONFIGURED))
        if now != known or (now and clock() >= looked_at + AGAIN_S):
            for image in now:
                if image not in known or clock() >= looked_at + AGAIN_S:
                    wishes.add(Wish(image, Source.CONFIGURED))
            looked_at = clock()
        known = now
        await asyncio.sleep(to_tick(LOOK_S))
