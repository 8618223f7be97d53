"""An agent makes its own certificate, in a child process."""

import errno
import py_compile
import ssl
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509

from mirror.core import key_pair
from mirror.core.key_pair import KeyPair
from mirror.p2p.peers.identity import Identity
from tests.support.quick_keys import quick_pair

pytestmark = pytest.mark.slow


def test_a_certificate_names_its_hosts_is_no_ca_and_is_valid_at_any_date() -> None:
    pair = KeyPair.generate(["127.0.0.1", "::1", "localhost"])
    certificate = x509.load_pem_x509_certificate(pair.certificate.encode())
    [names] = certificate.extensions
    assert [name.value for name in names.value] == [ip_address("127.0.0.1"), ip_address("::1"), "localhost"]
    assert certificate.not_valid_before_utc == datetime.fromtimestamp(0, UTC)
    assert certificate.not_valid_after_utc.year == 9999
    assert "PRIVATE" not in pair.certificate + repr(pair)


def test_a_certificate_with_another_key_gives_no_context() -> None:
    with pytest.raises(ssl.SSLError, match="KEY_VALUES_MISMATCH"):
        KeyPair(KeyPair.generate().certificate, KeyPair.generate().key).server_context()


def test_the_library_that_makes_keys_stays_out_of_the_process() -> None:
    program = "import sys, mirror.core.key_pair as k; k.KeyPair.generate().server_context(); print(*sys.modules)"
    assert "cryptography" not in subprocess.check_output([sys.executable, "-c", program], text=True)


def test_a_failure_of_the_child_names_its_cause(tmp_path, monkeypatch) -> None:
    (tmp_path / "cryptography.py").write_text("raise ImportError('the library is damaged')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with pytest.raises(OSError, match="cannot make a TLS key: ImportError: the library is damaged"):
        KeyPair.generate()


def test_a_key_is_made_in_an_installation_that_has_only_bytecode(tmp_path) -> None:
    for name in ("key_pair", "new_certificate"):
        py_compile.compile(str(Path(key_pair.__file__).with_stem(name)), str(tmp_path / f"{name}.pyc"))
    script = "import key_pair; key_pair.KeyPair.generate().server_context()"
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True)


@pytest.mark.parametrize(
    ("outcome", "message"),
    [
        (subprocess.TimeoutExpired("python", 60), "within 60 s"),
        (subprocess.CompletedProcess([], -9, "half a key", ""), "exit status -9"),
        (subprocess.CompletedProcess([], 0, "", ""), "exit status 0"),
    ],
)
def test_a_child_that_hangs_is_killed_or_prints_nothing_gives_no_key(outcome, message, monkeypatch) -> None:
    monkeypatch.setattr(subprocess, "run", Mock(side_effect=[outcome]))
    with pytest.raises(OSError, match=message):
        KeyPair.generate()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_listener_speaks_tls_1_2_and_1_3_and_sends_no_session_tickets(version) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = version
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server)
    server = quick_pair().server_context().wrap_bio(to_server, to_client, server_side=True)
    for side in 2 * (client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    server.write(b"hello")
    assert client.read() == b"hello"
    assert not client.session.has_ticket


def test_a_peers_listener_speaks_only_tls_1_3(monkeypatch) -> None:
    monkeypatch.setattr(KeyPair, "generate", Mock(return_value=quick_pair()))
    assert Identity.generate().context.minimum_version is ssl.TLSVersion.TLSv1_3


def test_a_process_without_free_descriptors_gets_the_kernels_error(monkeypatch) -> None:
    monkeypatch.setattr(key_pair.ctypes, "CDLL", lambda *_, **__: Mock(memfd_create=lambda *_: -1))
    monkeypatch.setattr(key_pair.ctypes, "get_errno", lambda: errno.EMFILE)
    with pytest.raises(OSError, match="Too many open files"):
        KeyPair("", "").server_context()
