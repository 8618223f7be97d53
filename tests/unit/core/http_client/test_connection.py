"""A connection delivers exactly what the server sent, however TLS records, packets and reads divide it."""

import asyncio
import random
import socket
import ssl
import struct
from contextlib import asynccontextmanager, closing

import pytest
import trustme

from mirror.core.http_client.connection import Connection


class Server:
    """The other end of a connection. The test decides when its encrypted bytes are sent."""

    def __init__(self, accepted):
        self.socket, self.layers = accepted, []

    def encrypt(self, data):
        for session, _, outgoing in reversed(self.layers):
            session.write(data)
            data = outgoing.read()
        return data

    async def send(self, data):
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    async def start_tls(self, context):
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = context.wrap_bio(incoming, outgoing, server_side=True)
        while session.version() is None:
            data = await asyncio.get_running_loop().sock_recv(self.socket, 65536)
            for outer, outer_incoming, _ in self.layers:
                outer_incoming.write(data)
                data = outer.read(65536)
            incoming.write(data)
            try:
                session.do_handshake()
            except ssl.SSLWantReadError:
                await self.send(self.encrypt(outgoing.read()))
        self.layers.append((session, incoming, outgoing))


@asynccontextmanager
async def connected(layers):
    authority = trustme.CA()
    ours, theirs = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.configure_trust(ours)
    authority.issue_cert("registry.test").configure_cert(theirs)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(Connection(socket.create_connection(listener.getsockname()))) as connection,
        listener.accept()[0] as accepted,
    ):
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for each in accepted, connection.socket:
            each.settimeout(0)
        server = Server(accepted)
        for _ in range(layers):
            await asyncio.gather(connection.start_tls(ours, "registry.test"), server.start_tls(theirs))
        yield connection, server


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("layers", [0, 1, 2])
async def test_all_bytes_arrive_while_the_server_keeps_the_connection_open(layers, seed):
    rng, sizes = random.Random(seed), [1, 100, 16_383, 16_384, 16_385, 131_072, 500_000]
    writes, received = [rng.randbytes(rng.choice(sizes)) for _ in range(20)], bytearray()

    async def send(data):
        while data:
            size = rng.choice(sizes)
            await server.send(data[:size])
            await asyncio.sleep(0)
            data = data[size:]

    async with connected(layers) as (connection, server), asyncio.TaskGroup() as tasks:
        tasks.create_task(send(b"".join(map(server.encrypt, writes))))
        while len(received) < sum(map(len, writes)):
            chunk = await connection.receive(rng.choice(sizes[1:]))
            assert chunk
            received += chunk
        assert received == b"".join(writes)
        assert connection.is_quiet()


@pytest.mark.parametrize("layers", [0, 1, 2])
async def test_a_reset_is_raised_after_the_bytes_before_it_and_never_looks_like_the_end(layers):
    async with connected(layers) as (connection, server):
        await server.send(server.encrypt(b"before"))
        server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        server.socket.close()
        assert await connection.receive(1_000_000) == b"before"
        for _ in range(2):
            with pytest.raises(ConnectionResetError):
                await connection.receive()
        assert not connection.is_quiet()
