"""Pods that start while their registry is in trouble, on the ordinary cluster.

Each story has a registry name with its own front and token server, so that many can run at the same time.
"""

import asyncio
import copy
import random
import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from math import inf

from aiohttp import web

from tests.integration.agents import all_agree, all_see_tag
from tests.integration.ordinary import ordinary_cluster
from tests.lab import Node, PullError
from tests.lab.failing_server import fail
from tests.lab.hosted_registry import LOGIN, HostedRegistry
from tests.support.troubles import Trouble, kubelet

FIRST_PORT = 14000
NOBODY = "a-token-that-opens-nothing"
RANDOM_FAILURES_MAX = 2
"""How many requests of a node fail in a lasting random trouble before one for a tag passes.

A pull whose attempts all fail rightly gets the old image, so chance would otherwise decide the story. A pull has at
least four attempts. `tests/property/test_same_image.py` asserts how often all of them fail.
"""


class Story:
    """Another name for a registry. `held` has the image that a node holds for each of the `names`."""

    def __init__(self, registry: HostedRegistry, number: int, trouble: Trouble, images: int) -> None:
        self.trouble, self.held = trouble, {}
        self.registry = own = copy.copy(registry)
        own.front = registry.front.at(FIRST_PORT + 3 * number, self._api)
        own.tokens = registry.tokens.at(FIRST_PORT + 3 * number + 1, self._token)
        # With trouble at a cache, the front plays the cache, and `origin` is the registry behind it.
        self.origin = registry.front.at(FIRST_PORT + 3 * number + 2, own._serve_api) if trouble.at_cache else None
        own.name, own.url = f"story-{number}.test", own.front.url
        self.names = [f"{own.name}/team/app-{each}:v1" for each in range(images)]
        self._begun_at, self._dice = None, random.Random(number)
        self._failures = Counter()

    def connect(self, node: Node) -> None:
        node.add_registry(self.registry.name, self.registry.url)
        if self.origin:
            hosts = f'server = "{self.origin.url}"\n[host."{self.registry.url}"]\n'
            if self.trouble.is_blocked:
                hosts = f'server = "https://127.0.0.1:9"\n[host."{self.registry.url}"]\n[host."{self.origin.url}"]\n'
            (node.certs_d / self.registry.name / "hosts.toml").write_text(hosts)

    async def start_pods(self, node: Node, within_s: float) -> dict[str, str]:
        """Pull all names as a kubelet does, and return the IDs of the images that arrived in time."""

        async def pull(name: str) -> str | None:
            try:
                await node.pull(name, auth=LOGIN if self.trouble.is_private else None, timeout_s=within_s)
            except PullError:
                return None
            return (await node.images())[name]

        return await kubelet(pull, self.names, within_s)

    async def begin(self) -> None:
        self._begun_at = time.monotonic()
        if self.trouble.how == "refused":
            await self._server.stop()

    async def end_in_time(self) -> None:
        """Reopen the port after a short trouble. Other troubles end by themselves."""
        if self.trouble.how == "refused" and self.trouble.lasts_s < inf:
            await asyncio.sleep(self._begun_at + self.trouble.lasts_s - time.monotonic())
            await self._server.start()

    @property
    def _server(self):
        return self.registry.tokens if self.trouble.which == "tokens" else self.registry.front

    async def _api(self, request, served):
        is_anonymous = NOBODY in request.headers.get("Authorization", NOBODY)
        kind = "anonymous" if is_anonymous else "tag" if request.path.endswith("/v1") else "authorized"
        if self._meets(kind, request.remote):
            if self.trouble.how != "slow":
                return await self._fail(request)
            await asyncio.sleep(self.trouble.late_s)
        return await self.registry._serve_api(request, served)

    async def _token(self, request, served):
        if not self.trouble.at_cache and self._meets("token", request.remote):
            if self.trouble.how != "slow":
                return await self._fail(request)
            await asyncio.sleep(self.trouble.late_s)
        if self.trouble.is_private and request.method == "GET" and "Authorization" not in request.headers:
            return web.json_response({"token": NOBODY})
        return await self.registry._serve_token(request, served)

    def _meets(self, kind: str, node: str) -> bool:
        fails = self._begun_at is not None and self.trouble.meets(kind, time.monotonic() - self._begun_at, self._dice)
        if self.trouble.every > 1 and self.trouble.lasts_s == inf:
            fails = fails and self._failures[node] < RANDOM_FAILURES_MAX
            self._failures[node] = 0 if kind == "tag" and not fails else self._failures[node] + fails
        return fails

    async def _fail(self, request) -> web.Response:
        await asyncio.sleep(self.trouble.late_s)
        return await fail(request, self.trouble.how)


@asynccontextmanager
async def stories_in(lab, troubles: list[Trouble], images: int, sides: list[str]):
    """Yields a story for each trouble, and an empty node for each side. Another node holds the images.

    The tags have moved since that node pulled them.
    """
    async with ordinary_cluster(lab, nodes=0) as cluster, AsyncExitStack() as stack:
        registry = cluster.registry
        stories = [Story(registry, number, trouble, images) for number, trouble in enumerate(troubles)]
        for story in stories:
            for server in filter(None, (story.registry.front, story.registry.tokens, story.origin)):
                stack.push_async_callback(server.stop)
                await server.start()

        async def connect(node: Node) -> None:
            await HostedRegistry.connect(registry, node)
            for story in stories:
                story.connect(node)

        async def publish() -> list:
            return [await registry.publish(name.partition("/")[2], [1000]) for name in stories[0].names]

        registry.connect = connect
        [holder], published = await asyncio.gather(cluster.add_nodes(), publish())
        for story in stories:
            story.held = await story.start_pods(holder, 120)
            assert len(story.held) == images
        nodes = [(await cluster.add_nodes(side=side))[0] for side in sides]
        await all_see_tag(cluster.agents, stories[-1].names[-1], published[-1].root.digest)
        await asyncio.gather(all_agree(cluster.agents), publish())
        yield stories, nodes
