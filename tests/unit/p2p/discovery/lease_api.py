"""A fake Kubernetes API that has one Lease."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from aiohttp import web

from mirror.p2p.discovery.kubernetes import KubernetesApi
from mirror.p2p.discovery.lease_seed import LeaseSeed

if TYPE_CHECKING:
    from pathlib import Path

PATH = "/apis/coordination.k8s.io/v1/namespaces/mirrors/leases/seed"


@dataclass
class Api:
    """A fake Kubernetes API with the Lease `seed` in the namespace `mirrors`. It rejects outdated writes."""

    account: Path
    environment: dict[str, str]
    spec: dict[str, Any] = field(default_factory=dict)
    version: int = 1
    status: int = 200
    calls: list[str] = field(default_factory=list)

    def candidate(self, me: str) -> LeaseSeed:
        return LeaseSeed(KubernetesApi(self.environment, self.account), "seed", me)

    async def answer(self, request: web.Request) -> web.Response:
        self.calls.append(request.method)
        if request.headers.get("Authorization") != f"Bearer {(self.account / 'token').read_text().strip()}":
            return web.Response(status=401)
        if self.status != 200 or request.path != PATH:
            return web.Response(status=self.status if self.status != 200 else 404)
        if request.method == "PUT":
            document = await request.json()
            if document["metadata"]["resourceVersion"] != str(self.version):
                return web.Response(status=409)
            self.spec, self.version = document["spec"], self.version + 1
        metadata = {"name": "seed", "namespace": "mirrors", "resourceVersion": str(self.version)}
        return web.json_response({"kind": "Lease", "metadata": metadata, "spec": self.spec})
