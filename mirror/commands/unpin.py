"""Releases a node's spare copies and pinned layers after an uninstall, which would otherwise stay until they expire."""

import asyncio
from typing import TYPE_CHECKING

from mirror.commands import complain
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.client import connect
from mirror.stores.containerd.pin_lease import LEASE, delete_leases

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


def release_pins(socket: Path, namespaces: Sequence[str]) -> bool:
    """Delete the leases of pins in the containerd at `socket`. Prints the result, and returns whether it succeeded."""

    async def release(namespace: str) -> None:
        async with connect(socket) as containerd:
            await delete_leases(containerd, namespace)

    is_done = True
    for namespace in namespaces:
        try:
            asyncio.run(release(namespace))
        except UnavailableError as error:
            complain(f"pins are left ({error}); `ctr -n {namespace} leases rm --sync {LEASE}` releases them")
            is_done = False
        else:
            print(f"released: the spare copies and pinned layers in the namespace {namespace}")
    return is_done
