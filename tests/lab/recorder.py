"""Records the TCP payload between two nodes, as a switch's port mirror would."""

import socket
import struct
from contextlib import suppress

from tests.lab.node import Node

ALL_PROTOCOLS = 3
SO_RCVBUFFORCE = 33
BUFFER_BYTES = 200_000_000
"""The packets stay in the kernel until `stop` reads them."""


class Recorder:
    """Records the connections from `client` to a port of `server`. `stop` fills `requests` and `responses`."""

    def __init__(self, client: Node, server: Node, port: int) -> None:
        self.requests: list[bytes] = []
        self.responses: list[bytes] = []
        self._client = socket.inet_aton(client.address)
        self._server = socket.inet_aton(server.address), port
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
        self._socket.bind((client.link, ALL_PROTOCOLS))

    def stop(self) -> None:
        sent: dict[int, dict[int, bytes]] = {}  # by the client's port, and then by sequence number
        received: dict[int, dict[int, bytes]] = {}
        with self._socket, suppress(BlockingIOError):
            while packet := self._socket.recv(1 << 20):
                if packet[0] >> 4 != 4 or packet[9] != socket.IPPROTO_TCP:
                    continue
                source, destination, segment = packet[12:16], packet[16:20], packet[(packet[0] & 15) * 4 :]
                from_port, to_port, sequence = struct.unpack("!HHI", segment[:8])
                if not (payload := segment[(segment[12] >> 4) * 4 :]):
                    continue
                if source == self._client and (destination, to_port) == self._server:
                    sent.setdefault(from_port, {})[sequence] = payload
                elif destination == self._client and (source, from_port) == self._server:
                    received.setdefault(to_port, {})[sequence] = payload
        self.requests = [b"".join(each.values()) for each in sent.values()]
        self.responses = [b"".join(each.values()) for each in received.values()]


def shows(streams: list[bytes], data: bytes) -> bool:
    """Whether any of ten short passages of `data` is in one of the streams."""
    step = len(data) // 11
    return any(data[start : start + 32] in stream for start in range(step, 11 * step, step) for stream in streams)
