"""Runs and controls a faulty server (`tests.integration.bad_server`) on a machine of the lab."""

import asyncio
import sys
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.integration.agents import ROOT, SECRET
from tests.integration.bad_server import PORT, Order, asked_file
from tests.waiting import until

if TYPE_CHECKING:
    from mirror.core.oci import Digest
    from tests.lab import Image, Node, Registry

READY_TIMEOUT_S = 20.0


class BadMachine:
    """A faulty server in front of `registry`. Given a seed, it also joins the cluster. `process` is the server."""

    def __init__(self, node: Node, registry: Registry, *seeds: str) -> None:
        self.node = node
        self.url = f"http://{node.address}:{PORT}"
        self.asked_file = asked_file(node.directory)
        """A file that gets one line for each request for an object that is set to fail."""
        self._address = node.address
        self._directory = node.directory
        self._order = Order()
        (node.directory / "secret").write_bytes(SECRET)
        program = [sys.executable, "-m", "tests.integration.bad_server"]
        self.process = node.process(
            "bad server", [*program, node.address, registry.url, node.directory, *seeds], {"PYTHONPATH": str(ROOT)}
        )

    async def start(self) -> None:
        """Start or restart the server without any fault, and wait until it accepts connections."""
        self.heal()
        await self.process.start()
        await until(self._is_listening, READY_TIMEOUT_S)

    @property
    def asked(self) -> list[str]:
        """The digests that were requested since the last `spoil`, of those that are set to fail."""
        return self.asked_file.read_text().split()

    def spoil(self, image: Image, fault: str, *digests: Digest) -> None:
        """From now on apply `fault` to these objects of the image only. The default is its layers."""
        spoiled = tuple(str(digest) for digest in digests or image.layers())
        self._send(replace(self._order, fault=fault, layout=str(image.layout), spoiled=spoiled))
        self.asked_file.write_text("")

    def claim(self, *digests: Digest) -> None:
        """Advertise exactly these objects to the cluster."""
        self._send(replace(self._order, claimed=tuple(str(digest) for digest in digests)))

    def heal(self) -> None:
        """From now on respond correctly, and advertise nothing."""
        self._send(Order())

    def _send(self, order: Order) -> None:
        self._order = order
        order.write(self._directory)

    async def _is_listening(self) -> bool:
        assert self.process.running, self.process.log()
        try:
            _, writer = await asyncio.open_connection(self._address, PORT)
        except OSError:
            return False
        writer.close()
        await writer.wait_closed()
        return True
