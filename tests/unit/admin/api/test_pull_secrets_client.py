"""Passwords go only to a program of root's or this user's, and by TLS if it has a certificate."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from mirror.admin.api.pull_secrets_client import PullSecretsClient
from mirror.config.runtimes.agent_key import HOSTS
from mirror.core.key_pair import KeyPair
from mirror.prefetch.cover.workload_secrets import Pair
from tests.support.ports import free_port

PAIRS = [Pair("r.test/app:1", "Basic dTpw")]


@contextmanager
def agent(certificate="", *, closes=False):
    """A plain server. Yields its port, and the bodies that it has got."""
    bodies = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.0" if closes else "HTTP/1.1"

        def do_GET(self):
            self.reply({"certificate": certificate})

        def do_POST(self):
            bodies.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.reply({"node": "a", "verdicts": ["accepted"], "retired": []})

        def reply(self, document):
            self.send_response(200)
            self.send_header("Content-Length", str(len(body := json.dumps(document).encode())))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port, bodies
        finally:
            server.shutdown()


async def test_an_agent_without_a_key_gets_the_passwords_on_the_connection_whose_owner_is_known():
    with agent() as (port, bodies):
        assert (await PullSecretsClient(port, "pod")(PAIRS, [], 1.0)).verdicts == ["accepted"]
    assert bodies == [{"asker": "pod", "asking_s": 1.0, "pairs": [list(PAIRS[0])], "retired": []}]


@pytest.mark.parametrize("trouble", ["another user", "closes", "no TLS"])
async def test_no_other_program_gets_a_password(monkeypatch, trouble):
    if trouble == "another user":
        monkeypatch.setattr("mirror.admin.api.pull_secrets_client.socket_owner", lambda *_: 54321)
    monkeypatch.setattr("mirror.admin.api.pull_secrets_client.ANSWER_S_MAX", 1.0)
    certificate = KeyPair.generate(HOSTS).certificate if trouble == "no TLS" else ""
    with (
        agent(certificate, closes=trouble == "closes") as (port, bodies),
        pytest.raises(OSError, match="no agent answers"),
    ):
        await PullSecretsClient(port, "pod")(PAIRS, [], 1.0)
    assert bodies == []


async def test_a_node_without_an_agent_is_named_as_the_cause():
    port = free_port()
    with pytest.raises(OSError, match=f"no agent answers on port {port} of this pod's node"):
        await PullSecretsClient(port, "pod")(PAIRS, [], 1.0)
