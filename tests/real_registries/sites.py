"""Builds the clusters of the tests: a server, the origin behind it, the nodes, and the setups."""

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from tests.real_registries.cluster import Cluster, Setup
from tests.real_registries.harbor import Harbor
from tests.real_registries.servers import Authority, Origin
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.lab import Lab
    from tests.real_registries.servers import Server, Zot

PUBLIC, SECRET, PROXY, PROXY_SECRET, MIRROR = ALL = ("public", "secret", "proxy", "proxy+secret", "hosts.toml")
"""Harbor's setups: a public project, a private one with a pull secret, both again as proxy projects in the image's
name, and a proxy project in hosts.toml. The public ones have an index."""
PROJECTS = ("open", "closed", "hub", "closed-hub")
NAMED = "in the name"
"""The other caches have two setups: this one and `MIRROR`."""
PODMAN_PORT = 29996


class Sites:
    """Builds clusters whose agents run `code`. `rows` collects what they report."""

    def __init__(self, code: Path) -> None:
        self.code = code
        self.rows: list[tuple[str, str, dict]] = []

    @asynccontextmanager
    async def empty_harbor(self, lab: Lab, flags: Callable[[Harbor], tuple] = lambda _: (), pullers: int = 1):
        """Harbor with `PROJECTS`, and nodes that have no images. `flags` returns further flags for the agents."""
        authority = Authority(lab)
        origin = await Origin.add(authority)
        harbor = await Harbor.add(authority, origin)
        try:
            for name in PROJECTS:
                await harbor.add_project(name, public="closed" not in name, proxy="hub" in name)
            cluster = Cluster(harbor, origin, self.code, self._report)
            await cluster.start(authority, "/v2/hub", flags(harbor), pullers)
            yield cluster
        finally:
            await harbor.close()

    @asynccontextmanager
    async def harbor(self, lab: Lab):
        """Harbor with `ALL` setups. Its proxy projects have stored the platforms' manifests, but no index yet."""
        async with self.empty_harbor(lab) as cluster:
            harbor, origin = cluster.server, cluster.origin
            named, locked, mirrored = proxied = await asyncio.gather(
                origin.publish("named:v1", index=True),
                origin.publish("locked:v1", index=False),
                origin.publish("mirrored:v1", index=True),
            )
            await cluster.hold(
                Setup(PROXY, f"{harbor.name}/hub/named:v1", named),
                Setup(PROXY_SECRET, f"{harbor.name}/closed-hub/locked:v1", locked, harbor.robot),
                Setup(MIRROR, mirrored.name, mirrored),
            )
            public = await harbor.publish("open/app:v1", index=True)
            private = await harbor.publish("closed/app:v1", index=False)
            await cluster.hold(Setup(PUBLIC, public.name, public), Setup(SECRET, private.name, private, harbor.robot))
            cluster.setups.sort(key=lambda each: ALL.index(each.label))
            for repository, image in zip(("hub/named", "closed-hub/locked", "hub/mirrored"), proxied, strict=True):
                await harbor.await_stored(repository, image.manifest())
            await harbor.await_stored("closed-hub/locked", "v1")  # the tag follows up to ten seconds later
            yield cluster

    async def cache(self, lab: Lab, kind: type[Server], *, images: int = 1, bytes_per_s: int = 0) -> Cluster:
        """Distribution or zot, with this many images for each setup. `bytes_per_s` limits the origin's responses."""
        authority = Authority(lab)
        origin = await Origin.add(authority, bytes_per_s)
        cluster = Cluster(await kind.add(authority, origin), origin, self.code, self._report)
        await cluster.start(authority)
        for number in range(1, images + 1):
            named, mirrored = (f"lib/{each}-{number}:v1" for each in ("named", "mirrored"))
            suffix = f" {number}" if number > 1 else ""
            await cluster.hold(
                Setup(NAMED + suffix, f"{cluster.server.name}/{named}", await origin.publish(named, index=True)),
                Setup(MIRROR + suffix, f"{origin.name}/{mirrored}", await origin.publish(mirrored, index=True)),
            )
        for each in cluster.setups:
            await until(lambda each=each: _has_stored(cluster.server, each))
        await cluster.renew()
        return cluster

    async def empty_zot(self, lab: Lab, kind: type[Zot]) -> Cluster:
        """zot, and nodes that have no images. The puller's podman uses its agent."""
        authority = Authority(lab)
        origin = await Origin.add(authority)
        zot = await kind.add(authority, origin)
        cluster = Cluster(zot, origin, self.code, self._report)
        await cluster.start(authority, flags=("--registry-ports", f"{zot.name}={PODMAN_PORT}"))
        await cluster.agents[1].configure_podman(zot.name, PODMAN_PORT)
        cluster.puller.login_at = f"127.0.0.1:{PODMAN_PORT}"
        return cluster

    def _report(self, server: str, event: str, cells: dict) -> None:
        self.rows.append((server, event, cells))


def _has_stored(cache: Server, setup: Setup) -> bool:
    """Distribution stores a blob after it has sent it."""
    return {digest.hex for digest in setup.image.objects()} <= {path.name for path in cache.volume.rglob("*")}
