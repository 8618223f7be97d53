"""An agent with push on stops within one grace period, before its supervisor kills it."""

import socket
import subprocess
import sys
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

from gossip import ClusterSecret
from mirror.core.oci import Digest
from mirror.push.token import PushTokens
from tests.support.ports import free_port
from tests.unit.push.agents import APP, PORTS
from tests.waiting import PATIENCE_S

if TYPE_CHECKING:
    from pathlib import Path

GRACE_S = 2
SECRET = b"a secret of at least thirty-two bytes, for tests"
AGENT_WHOSE_COPIES_NO_NODE_TAKES = """
import asyncio, sys
from mirror.cli import run
from mirror.core.http_server.listener import HttpServer
from mirror.push.replica import Replica

async def hand_over(_, within_s):
    print("handover", within_s)
    await asyncio.sleep(within_s)

def stop(listener, grace_s=None, stop=HttpServer.stop):
    print(listener.port, grace_s)
    stop(listener, grace_s)

Replica.hand_over, HttpServer.stop = hand_over, stop
sys.exit(run(sys.argv[1:]))
"""
"""Prints the time that the handover gets, and the time that each listener gets afterwards."""


@pytest.mark.slow
def test_handing_over_and_finishing_transfers_share_one_grace_period(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_bytes(SECRET)
    ports = {name: free_port() for name in PORTS}
    flags = ports | {"address": "127.0.0.1", "secret_file": secret, "grace_s": GRACE_S, "registries_dir": tmp_path}
    flags |= {"store": "oci-layout", "layout_dir": tmp_path / "layout", "push": "true", "push_dir": tmp_path / "pushed"}
    words = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
    command = [sys.executable, "-c", AGENT_WHOSE_COPIES_NO_NODE_TAKES, "serve", *words]
    with ExitStack() as stack:
        agent = stack.enter_context(
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        )
        stack.callback(agent.kill)
        assert any("answers pulls" in line for line in agent.stderr)
        upload = stack.enter_context(socket.create_connection(("127.0.0.1", ports["client_port"]), timeout=30))
        upload.sendall(
            f"POST {APP}/blobs/uploads/?digest={Digest.of(b'never sent')} HTTP/1.1\r\n"
            f"Host: 127.0.0.1\r\nAuthorization: Bearer {PushTokens(ClusterSecret(SECRET)).current}\r\n"
            "Content-Length: 10\r\nExpect: 100-continue\r\n\r\n".encode()
        )
        assert upload.recv(1000).startswith(b"HTTP/1.1 100")

        agent.terminate()
        output, log = agent.communicate(timeout=PATIENCE_S)
    assert agent.returncode == 0
    assert "timeout graceful shutdown exceeded" in log, "the upload was running"
    allowed_s = dict(line.split() for line in output.splitlines())
    assert float(allowed_s["handover"]) == GRACE_S
    # The handover has used the whole period. A slow machine only lowers what is left.
    assert all(round(float(allowed_s[str(ports[name])])) <= 0 for name in ("client_port", "peer_port"))
