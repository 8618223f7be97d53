"""Finds the pull secrets with which each workload would pull each of its images.

As in Kubernetes, a pod has the secrets of its template, or else those of its service account. Pods that exist show two
more things: the secrets that a webhook adds, and the images of controllers that have no template here.

This module does no I/O.
"""

from contextlib import suppress
from enum import Enum, auto
from sys import intern
from typing import TYPE_CHECKING, Final, NamedTuple

from mirror.core.oci import InvalidReferenceError, image_name
from mirror.prefetch.cover.workload_images import Resource, at, controller_of, images_of, list_at, pod_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.prefetch.cover.workload_list import WorkloadList

PODS: Final = Resource("/api/v1", "pods", (), selector="status.phase!=Succeeded,status.phase!=Failed")
ACCOUNTS: Final = Resource("/api/v1", "serviceaccounts")


class WorkloadPull(NamedTuple):
    """An image with the names of its pull secrets.

    `added` are those of the workload's newest pod. A pull that only a rollback needs has no `workload`.
    """

    namespace: str
    workload: str
    image: str
    secrets: tuple[str, ...]
    added: tuple[str, ...] = ()


class _Origin(Enum):
    TEMPLATE = auto()
    REVISION = auto()
    OWNED_POD = auto()
    POD = auto()


class _Seen(NamedTuple):
    origin: _Origin
    namespace: str
    workload: str
    image: str
    account: str
    secrets: tuple[str, ...]


class WorkloadPulls:
    """Collects the pulls of objects, in any order, and keeps nothing else of them."""

    def __init__(self) -> None:
        self._seen: set[_Seen] = set()
        self._accounts: dict[tuple[str, str], tuple[str, ...]] = {}
        self._newest_pods: dict[tuple[str, str, str], tuple[str, tuple[str, ...]]] = {}

    def add(self, resource: Resource, item: object) -> None:
        """Add a workload, a revision, a pod or a service account, of any shape."""
        namespace = intern(str(at(item, "metadata", "namespace")))
        name = str(at(item, "metadata", "name"))
        if resource == ACCOUNTS:
            if secrets := _secrets(item):
                self._accounts[namespace, name] = secrets
            return
        pod = pod_of(resource, item)
        account = intern(str(at(pod, "serviceAccountName") or "default"))
        secrets = _secrets(pod)
        origin = _Origin.POD if resource == PODS else _Origin.TEMPLATE
        workload = f"{resource.name[:-1]}/{name}"
        if (owner := controller_of(item)) and (resource == PODS or resource.is_revision):
            origin = _Origin.OWNED_POD if resource == PODS else _Origin.REVISION
            workload = f"{str(at(owner, 'kind')).lower()}/{at(owner, 'name')}"
        for text in images_of(pod):
            with suppress(InvalidReferenceError):
                image = intern(image_name(text))
                self._seen.add(_Seen(origin, namespace, intern(workload), image, account, secrets))
                if origin is _Origin.OWNED_POD:
                    key = namespace, image, workload
                    created = str(at(item, "metadata", "creationTimestamp")), secrets
                    self._newest_pods[key] = max(created, self._newest_pods.get(key, created))

    def pulls(self, listed: WorkloadList) -> list[WorkloadPull]:
        """Return the pulls of the running and the `listed` images."""
        return sorted(set(self._pulls(listed)))

    def _pulls(self, listed: WorkloadList) -> Iterator[WorkloadPull]:
        current = set(listed.current)
        wanted = current.union(listed.earlier, listed.guessed)
        templates = {_key(each, each.workload) for each in self._seen if each.origin is _Origin.TEMPLATE}
        running = {(each.namespace, each.image) for each in self._seen if each.origin is _Origin.OWNED_POD}
        owners = {(each.namespace, each.workload) for each in self._seen if each.origin is _Origin.TEMPLATE}
        newest: dict[tuple[str, str, str], tuple[str, tuple[str, ...]]] = {}
        for seen in self._seen:
            origin, namespace, workload, image, _, own = seen
            # A ReplicaSet or a Job is named after its own owner.
            keys = templates.intersection(_key(seen, each) for each in (workload, workload.rpartition("-")[0]))
            if origin is _Origin.OWNED_POD and keys:
                pod = self._newest_pods[namespace, image, workload]
                newest |= {key: max(pod, newest.get(key, pod)) for key in keys}
            elif origin in {_Origin.POD, _Origin.OWNED_POD}:
                yield WorkloadPull(namespace, workload, image, own)
        for seen in self._seen:
            origin, namespace, workload, image, account, own = seen
            if origin in {_Origin.TEMPLATE, _Origin.REVISION} and image in wanted:
                secrets = own or self._accounts.get((namespace, account), ())
                _, added = newest.get(_key(seen, workload), ("", ()))
                # The revisions of a custom controller without pods are all that is known of it.
                is_all = (namespace, workload) not in owners and (namespace, image) not in running and image in current
                named = workload if origin is _Origin.TEMPLATE or is_all else ""
                yield WorkloadPull(namespace, named, image, secrets, added)


def _key(seen: _Seen, workload: str) -> tuple[str, str, str]:
    return seen.namespace, seen.image, workload.partition("/")[2]


def _secrets(spec: object) -> tuple[str, ...]:
    return tuple(intern(str(name)) for each in list_at(spec, "imagePullSecrets") if (name := at(each, "name")))
