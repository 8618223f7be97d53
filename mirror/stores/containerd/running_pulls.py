"""Asks containerd which pulls are running, and when one last got a tag.

containerd has no list of pulls. But each pull creates a lease before it resolves its tag, and deletes that lease when
it ends. If it succeeds, it first writes the image record, even for an unchanged image. A lease does not name its image.
Only a pull's lease expires: that of a pod's sandbox does not, and stays as long as the pod.

Source: containerd's client/pull.go, client/transfer.go and core/transfer/local/pull.go.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mirror.stores.containerd.connection import connect

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


class RunningPulls(NamedTuple):
    """When each running pull began, and when the image record was last written, or 0. Both are Unix times."""

    begun_at: Sequence[float]
    named_at: float


async def read_running_pulls(socket: Path, namespaces: Sequence[str], image: str) -> RunningPulls:
    """Read the leases of other clients than the agent, and the record of `image`. Raises `UnavailableError`."""
    async with connect(socket) as containerd:
        # In this order, the record of each pull that has ended is seen.
        leases = [lease for each in namespaces for lease in await containerd.lease_records(each)]
        records = [await containerd.image(each, image) for each in namespaces]
    from mirror.stores.containerd.client import EXPIRES_LABEL  # noqa: PLC0415 (`connect` has loaded gRPC in a thread)

    pulls = [each for each in leases if EXPIRES_LABEL in each.labels and not each.id.startswith("skvaller")]
    return RunningPulls(
        [each.created_at.ToMicroseconds() / 1e6 for each in pulls],
        max((each.updated_at.ToMicroseconds() / 1e6 for each in records if each is not None), default=0.0),
    )
