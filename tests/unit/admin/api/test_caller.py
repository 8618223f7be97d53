"""The kernel names the user who owns the client's socket, or nobody."""

import os
import socket
import struct
from contextlib import contextmanager

import pytest
from starlette.requests import Request

from mirror.admin.api import caller
from mirror.admin.api.caller import read_caller
from tests.lab.requirements import skip_or_fail
from tests.support.ports import free_port


@pytest.fixture(autouse=True, params=["sock_diag", "tables"])
def only_one_way(request, monkeypatch):
    if request.param == "tables":
        monkeypatch.setattr(caller, "_NETLINK_SOCK_DIAG", 31)  # no such protocol
    else:
        monkeypatch.setattr(caller, "TABLES", ())


@contextmanager
def connection(listens_on="127.0.0.1", connects_to="127.0.0.1", source=None):
    """Yield a client's socket, and the scope of its request."""
    try:
        listener = socket.create_server(
            (listens_on, 0), family=socket.AF_INET6 if ":" in listens_on else socket.AF_INET
        )
    except OSError as error:
        skip_or_fail(f"this test needs to listen on {listens_on}: {error}")
    with listener, socket.create_connection((connects_to, listener.getsockname()[1]), source_address=source) as client:
        accepted, address = listener.accept()
        with accepted:
            yield client, {"type": "http", "client": address[:2], "server": accepted.getsockname()[:2]}


@pytest.mark.parametrize("addresses", [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")])
async def test_the_owner_of_the_clients_socket_is_named(addresses):
    with connection(*addresses) as (_, scope):
        assert await read_caller(Request(scope)) == f"user {os.getuid()}"


@pytest.mark.parametrize("end", ["client", "server"])
async def test_a_connection_with_the_same_ports_and_another_address_is_not_the_callers(end):
    with connection() as (_, scope):
        assert await read_caller(Request(scope | {end: ("127.0.0.2", scope[end][1])})) == "an unknown user"


async def test_a_client_that_has_closed_its_socket_is_not_taken_for_root():
    with connection() as (client, scope):
        client.close()
        assert await read_caller(Request(scope)) == "an unknown user"


async def test_a_listener_on_the_port_of_a_client_that_is_gone_is_not_taken_for_the_caller():
    # The kernel would choose a port that connections of other tests may share.
    with connection(source=("127.0.0.1", free_port())) as (client, scope):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        with socket.create_server(scope["client"]):
            assert await read_caller(Request(scope)) == "an unknown user"
