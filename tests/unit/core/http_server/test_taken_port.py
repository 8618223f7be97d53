"""What an agent says if it cannot listen."""

import socket

import pytest
from starlette.applications import Starlette

from mirror.core.budget import Budget
from mirror.core.http_server.listener import HttpServer, ListenError
from mirror.core.http_server.tls_transport import ONLY_PLAIN
from tests.support.serving import HOST


async def test_a_port_that_an_outgoing_connection_holds_is_not_just_blamed_on_another_agent():
    with socket.create_server((HOST, 0)) as server, socket.create_connection(server.getsockname()) as outgoing:
        port = outgoing.getsockname()[1]
        with pytest.raises(ListenError, match=f"sport = :{port}` .* outgoing connection .*ip_local_reserved_ports"):
            HttpServer(Starlette(), HOST, port, 1, observer=None, schemes=ONLY_PLAIN, budget=Budget()).bind()


async def test_only_a_foreign_address_is_blamed_on_the_address():
    with pytest.raises(ListenError, match=r"^[^`]*is the address not this machine's\?$"):
        HttpServer(Starlette(), "192.0.2.1", 29990, 1, observer=None, schemes=ONLY_PLAIN, budget=Budget()).bind()
