"""`configure` reads the agent's certificate from the key file, and trusts a port only if root or this user owns it."""

import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from mirror.commands import agent_certificate
from mirror.commands.agent_certificate import find_certificate
from mirror.config.runtimes.agent_key import read_key
from mirror.config.runtimes.atomic_files import rehearsal
from mirror.core.key_pair import KeyPair
from tests.support.quick_keys import quick_pair

SERVED = quick_pair()


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        port = self.server
        port.methods.append(self.command)
        if port.restores:
            port.restores()
        body = json.dumps({"certificate": port.certificate}).encode()
        head = f"HTTP/1.1 {port.status} X\r\nContent-Length: {len(body)}\r\n\r\n"
        self.wfile.write(head.encode() + body)

    do_GET = do_POST = answer  # noqa: N815 - the names that the base class calls
    protocol_version = "HTTP/1.1"


@pytest.fixture
def port(tmp_path, monkeypatch):
    """The client port of this machine's agent, whose settings name no key file yet."""
    monkeypatch.setattr(KeyPair, "generate", quick_pair)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.methods = []
        server.status = 200
        server.certificate = SERVED.certificate
        server.restores = None
        server.handle_error = lambda *_: None  # a client may hang up after the first byte
        monkeypatch.setenv("SKVALLER_CONFIG", str(tmp_path / "missing.toml"))
        monkeypatch.setenv("SKVALLER_CLIENT_PORT", str(server.server_port))
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def file(tmp_path, monkeypatch):
    """The key file that the settings name."""
    monkeypatch.setenv("SKVALLER_EPOCH_FILE", str(tmp_path / "epoch"))
    return tmp_path / "epoch.tls"


def test_the_key_file_is_believed_and_the_port_is_not_asked(port, file):
    pair = quick_pair()
    file.write_text(pair.certificate + pair.key)
    assert (find_certificate(port.url), port.methods) == (pair.certificate, [])


def test_a_missing_key_is_made_anew_and_not_taken_from_the_port(port, file):
    assert find_certificate(port.url) == read_key(file).certificate != SERVED.certificate


def test_a_running_agent_gets_the_time_to_restore_its_key(port, file):
    def restore():
        threading.Event().wait(0.05)
        file.write_text(SERVED.certificate + SERVED.key)

    port.restores = restore
    assert find_certificate(port.url) == SERVED.certificate


def test_a_dry_run_changes_no_key(port, file):
    with rehearsal():
        assert find_certificate(port.url)
        assert (file.exists(), port.methods) == (False, [])
        file.write_text(SERVED.certificate + SERVED.key)
        assert find_certificate(port.url) == SERVED.certificate
        assert agent_certificate.ask_certificate(port.url) == SERVED.certificate
    assert port.methods == ["GET"]


def test_without_encrypt_the_key_is_removed_and_the_runtimes_use_plain_http(port, file, monkeypatch):
    monkeypatch.setenv("SKVALLER_ENCRYPT", "false")
    file.write_text(SERVED.certificate + SERVED.key)
    assert (find_certificate(port.url), file.exists()) == ("", False)


def test_a_key_file_that_cannot_be_made_is_reported_and_the_agent_is_asked(port, tmp_path, monkeypatch, capsys):
    (tmp_path / "no directory").touch()
    monkeypatch.setenv("SKVALLER_EPOCH_FILE", str(tmp_path / "no directory" / "epoch"))
    assert find_certificate(port.url) == SERVED.certificate
    assert "key cannot be read or made" in capsys.readouterr().err


def test_the_key_file_says_nothing_about_an_agent_at_another_port(port, file, monkeypatch):
    monkeypatch.setenv("SKVALLER_CLIENT_PORT", str(port.server_port - 1))
    assert (find_certificate(port.url), port.methods, file.exists()) == (SERVED.certificate, ["POST"], False)


def test_a_url_that_the_certificate_does_not_name_stays_plain(port):
    assert (find_certificate(port.url.replace("http", "https")), port.methods) == ("", [])


@pytest.mark.parametrize("owner", ["root", "this user", "another user", "unknown"])
def test_only_a_port_of_root_or_this_user_is_believed(port, monkeypatch, owner):
    user = {"root": 0, "this user": os.geteuid(), "another user": os.geteuid() + 1, "unknown": None}[owner]
    monkeypatch.setattr(agent_certificate, "socket_owner", lambda *_: user)
    assert find_certificate(port.url) == (SERVED.certificate if owner in {"root", "this user"} else None)


@pytest.mark.parametrize(
    ("status", "certificate", "found"),
    [
        pytest.param(404, "anything", None, id="another program"),
        pytest.param(200, "", "", id="an agent without a key"),
        pytest.param(200, f'{SERVED.certificate}"\n[host."https://evil.test"]', None, id="more than a certificate"),
    ],
)
def test_nothing_but_a_certificate_gets_from_the_port_into_the_runtimes_files(port, status, certificate, found):
    port.status = status
    port.certificate = certificate
    assert find_certificate(port.url) == found
