"""Registry trouble as a point in several dimensions, and a kubelet that pulls through it."""

import asyncio
import heapq
import random
from contextlib import suppress
from dataclasses import dataclass
from math import inf

REQUESTS = {
    "all": {"anonymous", "token", "authorized", "tag"},
    "authorized": {"authorized", "tag"},
    "tags": {"tag"},
    "tokens": {"token"},
}
"""The kinds of request that a trouble can meet. A request with a token that opens nothing counts as anonymous."""
SHORT_S_MAX = 7.9
BACKOFF_S, BACKOFF_S_MAX = 10, 300


@dataclass(frozen=True)
class Trouble:
    """For `lasts_s`, one in `every` of the requests of `which` kind fails in the way `how`, after `late_s`.

    A "slow" request then succeeds. With `at_cache`, the trouble is at a cache in front of a working registry.
    If that registry `is_blocked`, a second cache works instead.
    """

    which: str
    how: int | str
    late_s: float = 0
    every: int = 1
    lasts_s: float = inf
    is_private: bool = False
    at_cache: bool = False
    is_blocked: bool = False

    @classmethod
    def draw(cls, seed: int) -> Trouble:
        """Even seeds give a short trouble, and odd ones a lasting one."""
        dice = random.Random(seed)
        which = dice.choice(["all", "authorized", *REQUESTS])
        of_whole_servers = {"all": ["refused", 404], "tokens": ["refused"]}.get(which, [])
        how = dice.choice([500, 502, 503, 504, "eof", "hang", *[429] * (which != "tokens"), *of_whole_servers])
        late_s, every = (0, 1) if how in of_whole_servers else (dice.choice([0, 0, 0.3, 3, 15]), dice.choice([1, 1, 3]))
        lasts_s = inf if seed % 2 else dice.choice([0.5, 1.5, 4, SHORT_S_MAX])
        return cls(which, how, late_s, every, lasts_s, is_private=dice.random() < 0.5)

    @property
    def is_outage(self) -> bool:
        """Whether pods must get the last known images. Otherwise they must not, as for a slow tag."""
        is_slow_tag = self.which == "tags" and self.how == "hang"
        return self.lasts_s == inf and self.every == 1 and not is_slow_tag

    def meets(self, kind: str, after_s: float, dice: random.Random) -> bool:
        return kind in REQUESTS[self.which] and after_s < self.lasts_s and dice.randrange(self.every) == 0


OUTAGES = {
    "refused": Trouble("all", "refused"),
    "503": Trouble("all", 503),
    "429": Trouble("authorized", 429),
    "closed": Trouble("all", "eof"),
    "proxy-404": Trouble("all", 404),
    "silent": Trouble("all", "hang"),
    "tokens-503": Trouble("tokens", 503),
    "tokens-silent": Trouble("tokens", "hang"),
    "private-503": Trouble("authorized", 503, is_private=True),
    "private-late-504": Trouble("authorized", 504, late_s=15, is_private=True),
    "private-hung": Trouble("authorized", "hang", is_private=True),
}
LATE_CACHES = (
    Trouble("all", "slow", late_s=6, lasts_s=SHORT_S_MAX, at_cache=True),
    Trouble("authorized", 504, late_s=23, lasts_s=20, at_cache=True),
)


async def kubelet(pull, names, within_s: float) -> dict:
    """Pull one image at a time, and repeat a failed pull after a growing backoff. No single pull is timed out.

    `pull` returns a name's image, or None if it fails. The result has the images that arrived within the time.
    """
    now, arrived = asyncio.get_running_loop().time, {}
    queue = [(now(), number, name, BACKOFF_S) for number, name in enumerate(names)]
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while queue:
                due_at, number, name, backoff_s = heapq.heappop(queue)
                await asyncio.sleep(due_at - now())
                if image := await pull(name):
                    arrived[name] = image
                else:
                    heapq.heappush(queue, (now() + backoff_s, number, name, min(2 * backoff_s, BACKOFF_S_MAX)))
    return arrived
