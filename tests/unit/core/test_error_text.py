"""Error messages contain no error numbers, class names or library internals."""

import asyncio
import re
import socket
import ssl
from pathlib import Path

import aiohttp
import pytest

from gossip.errors import EpochFileError
from mirror.core.error_text import describe_error
from mirror.core.errors import UnavailableError
from mirror.stores.containerd.runtime import open_runtime
from tests.support.ports import free_port
from tests.support.serving import HOST
from tests.waiting import PATIENCE_S

RAW = re.compile(r"Errno|Error|ssl:|\(|\[|None")


class NoNames(aiohttp.ThreadedResolver):
    """A resolver that knows no names."""

    async def resolve(self, *_: object, **__: object) -> list[aiohttp.abc.ResolveResult]:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


async def failure(url: str, timeout_s: float = PATIENCE_S) -> str:
    connector = aiohttp.TCPConnector(resolver=NoNames())
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=timeout_s)) as session:
        with pytest.raises((aiohttp.ClientError, TimeoutError)) as raised:
            async with session.get(url):
                pass
    return describe_error(raised.value)


async def test_a_refused_connection_and_an_unknown_host_have_plain_messages() -> None:
    port = free_port()
    assert await failure(f"https://{HOST}:{port}/") == f"the connection to {HOST}:{port} was refused"
    assert await failure("http://registry.invalid/") == "the name registry.invalid cannot be resolved"


@pytest.mark.slow
async def test_a_disconnect_a_timeout_and_a_tls_failure_have_plain_messages() -> None:
    async def speak_plainly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async def close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")  # closing with an unread request would reset the connection
        writer.close()

    async def wait(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    for scheme, behave, expected in (
        ("http", close, "the connection was closed without an answer"),
        ("http", wait, "the request timed out"),
        ("https", speak_plainly, "TLS failed to "),
    ):
        async with await asyncio.start_server(behave, HOST, 0) as server:
            url = f"{scheme}://{HOST}:{server.sockets[0].getsockname()[1]}/"
            message = await failure(url, 1 if behave is wait else PATIENCE_S)
        assert message.startswith(expected)
        assert not RAW.search(message)


def test_a_file_error_names_the_file_and_the_cause(tmp_path: Path) -> None:
    for path, expected in ((tmp_path / "none", "No such file or directory"), (tmp_path, "Is a directory")):
        with pytest.raises(OSError, match="Errno") as raised:
            path.read_bytes()
        assert describe_error(raised.value) == f"{path}: {expected}"


def test_other_errors_keep_their_own_message_without_internals() -> None:
    assert describe_error(ValueError("a URL with a blank")) == "a URL with a blank"
    assert describe_error(ValueError()) == "ValueError"
    assert describe_error(EpochFileError(2, "cannot read the epoch file")) == "cannot read the epoch file"
    assert describe_error(OSError("it is no host name")) == "it is no host name"
    both = OSError("Multiple exceptions: [Errno 101] Connect call failed ('::1', 9), [Errno 111] Connect call failed")
    assert describe_error(both) == "the connection was refused"
    untrusted = ssl.SSLCertVerificationError(1, "[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed (_ssl.c:1)")
    untrusted.verify_message = "self-signed certificate"
    assert describe_error(untrusted) == "the certificate is not trusted: self-signed certificate"


async def test_a_missing_containerd_socket_has_a_plain_message(tmp_path: Path) -> None:
    async with open_runtime(tmp_path / "none.sock") as runtime:
        with pytest.raises(UnavailableError) as raised:
            await runtime.version()
    assert str(raised.value) == "No such file or directory"
