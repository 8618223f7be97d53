"""Reads and writes one Lease in the Kubernetes API. The module `election` decides when to take the Lease.

The agents create the Lease themselves, because some deployment tools, such as Argo CD, skip Leases. They create it with
a PUT, which Kubernetes allows for Leases. Unlike a POST, a PUT has the object's name in its path, so the permissions to
create, get and update can be restricted to this one Lease.
"""

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from mirror.p2p.discovery.election import LEASE_DURATION_S, Lease
from mirror.p2p.discovery.kubernetes import MissingError

if TYPE_CHECKING:
    from mirror.p2p.discovery.kubernetes import KubernetesApi


class LeaseObject:
    """The Lease `name` in the pod's namespace. `read` and `write` raise `ApiError` if an API call fails."""

    def __init__(self, api: KubernetesApi, name: str) -> None:
        self._api = api
        self._path = f"/apis/coordination.k8s.io/v1/namespaces/{api.namespace}/leases/{name}"
        self._document: dict[str, Any] = {}
        self._new = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "namespace": api.namespace},
        }

    async def read(self) -> Lease:
        """Return the current Lease, and create it if it does not exist."""
        try:
            return self._lease(await self._api.call("GET", self._path))
        except MissingError:
            return self._lease(await self._api.call("PUT", self._path, self._new))

    async def write(self, holder: str) -> Lease:
        """Set the holder of the Lease that was last read, and renew it. An empty `holder` releases it."""
        now = datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
        before = self._document.get("spec") or {}
        spec = before | {"holderIdentity": holder, "leaseDurationSeconds": LEASE_DURATION_S, "renewTime": now}
        if before.get("holderIdentity") != holder:
            spec |= {"acquireTime": now, "leaseTransitions": int(before.get("leaseTransitions") or 0) + 1}
        return self._lease(await self._api.call("PUT", self._path, self._document | {"spec": spec}))

    def _lease(self, document: dict[str, Any]) -> Lease:
        self._document = document
        spec = document.get("spec") or {}
        return Lease(
            holder=str(spec.get("holderIdentity") or ""),
            version=str(document["metadata"].get("resourceVersion")),
            duration_s=float(spec.get("leaseDurationSeconds") or LEASE_DURATION_S),
        )
