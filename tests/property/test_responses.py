"""The HTTP client reads a response's body however it is framed and split into packets. Invalid ones raise `OSError`."""

import asyncio
from contextlib import closing, suppress
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.core.http_client.response import exchange
from mirror.upstream.connecting import HEAD_BYTES_MAX


class Wire:
    """A fake connection and pool. Unlike a real socket, it splits the bytes exactly where the test wants."""

    def __init__(self, packets):
        self.packets, self.is_kept = packets, False
        self.socket = Mock(getsockopt=Mock(side_effect=OSError))

    async def send(self, _data):
        pass

    async def receive(self, _size=0):
        return next(self.packets, b"")

    def keep(self, _connection):
        self.is_kept = True

    def close(self):
        pass


def receive(data, cuts=()):
    """Parse `data`, after which the server closes. Return the status, the body and whether the connection was kept."""

    async def main():
        positions = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
        wire = Wire(data[start:stop] for start, stop in pairwise(positions))
        with closing(await exchange(wire, wire, b"GET", HEAD_BYTES_MAX)) as response:
            body = await response.read_whole(10**6)
        return response.status, body, wire.is_kept

    return asyncio.run(main())


@st.composite
def answers(draw):
    """Generate a response, its body, and whether the response marks where the body ends."""
    parts = draw(st.lists(st.binary(min_size=1, max_size=40), max_size=4))
    body, end = b"".join(parts), draw(st.sampled_from([b"\r\n", b"\n"]))
    framing = draw(st.sampled_from(["length", "chunks", "close"]))
    before = draw(st.sampled_from([b"", b"HTTP/1.1 103 Early Hints\r\nContent-Type: a/b\r\n\r\n"]))
    lines = [b"HTTP/1.1 200 OK", b"X-Odd: \xff\x01"]
    framed = body
    if framing == "length":
        lines.append(b"content-LENGTH: %d" % len(body))
    elif framing == "chunks":
        lines.append(b"Transfer-Encoding: Chunked")
        framed = b"".join(b"%x;a=b\r\n%b\r\n" % (len(part), part) for part in parts) + b"0\r\nX-Trailer: 1\r\n\r\n"
    return before + end.join([*lines, b"", b""]) + framed, body, framing != "close"


CUTS = st.lists(st.integers(0, 1000), max_size=8)


@pytest.mark.slow
@given(answers(), CUTS)
def test_the_body_is_read_wherever_packets_end(answer, cuts):
    data, body, is_framed = answer
    assert receive(data, cuts) == (200, body, is_framed)


@pytest.mark.slow
@given(answers().filter(lambda answer: answer[2]), st.integers(0, 1000), CUTS)
def test_a_truncated_response_raises_a_connection_error(answer, length, cuts):
    data = answer[0]
    with pytest.raises(ConnectionError):
        receive(data[: length % len(data)], cuts)


@pytest.mark.slow
@given(answers(), st.integers(0, 1000), st.integers(0, 8), st.binary(max_size=8), CUTS)
def test_a_damaged_response_is_parsed_or_raises_os_error(answer, position, length, junk, cuts):
    data = answer[0]
    position %= len(data)
    with suppress(OSError):
        status, body, _ = receive(data[:position] + junk + data[position + length :], cuts)
        assert status >= 200
        assert len(body) < len(data)


def test_headers_and_trailers_have_a_limit():
    for beginning in (b"HTTP/1.1 200 OK\r\nX: ", b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX: "):
        with pytest.raises(OSError, match="bytes of headers"):
            receive(beginning + b"x" * 2 * HEAD_BYTES_MAX, range(0, 2 * HEAD_BYTES_MAX, 65536))


@pytest.mark.slow
@given(CUTS)
def test_lengths_that_go_accepts_are_accepted(cuts):
    head, chunks = (
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n",
        b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    )
    assert receive(head + b"content-length:2 \r\n\r\nok", cuts) == (200, b"ok", True)
    assert receive(head + chunks, cuts) == (200, b"abc", False)
    with pytest.raises(OSError, match="Content-Length"):
        receive(head + b"Content-Length: 3\r\n\r\nabc", cuts)
