"""Commands report clearly when no agent responds, or when another program does."""

import asyncio

import pytest

from mirror.admin.api.client import AgentError, NoAgentError, ask_agent
from mirror.cli import main
from tests.support.ports import free_port
from tests.support.serving import HOST, answering, scripted


def test_no_agent_is_an_error_that_says_what_to_do(capsys: pytest.CaptureFixture[str]) -> None:
    url = f"http://{HOST}:{free_port()}"
    with pytest.raises(NoAgentError, match="skvaller serve"):
        ask_agent(url, "node")
    with pytest.raises(SystemExit) as exit_:
        main(["explain", "nginx", "--agent", url])
    assert exit_.value.code == 1
    assert "no agent answers" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    "url", ["nonsense", "127.0.0.1:29990", "file:///etc/passwd", "http://[", "http://a:b", "http://"]
)
def test_an_invalid_agent_url_is_a_usage_error(capsys: pytest.CaptureFixture[str], url: str) -> None:
    with pytest.raises(SystemExit) as exit_:
        main(["status", "--agent", url])
    assert exit_.value.code == 2
    assert "is not a URL such as http://127.0.0.1:29990" in capsys.readouterr().err


async def test_a_server_that_does_not_speak_http_is_reported_as_not_an_agent() -> None:
    async def speak(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")  # closing with an unread request would reset the connection
        writer.write(b"\xff\0\0\0\0\0\0\0\1\x7f")
        writer.close()

    async with await asyncio.start_server(speak, HOST, 0) as server:
        url = f"http://{HOST}:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(AgentError, match="not an agent"):
            await asyncio.to_thread(ask_agent, url, "node")


@pytest.mark.parametrize(
    ("status", "body", "said"),
    [
        ("404 Not Found", b'{"error": "there is none"}', "there is none"),
        ("404 Not Found", b'{"error": "there is copy-space, herd, by GET"}', "by GET. This is not the client port"),
        ("404 Not Found", b'{"error": "there is herd, status, by GET"}', "by GET$"),
        ("404 Not Found", b"<html>", "answered 404"),
        ("500 Oops", b'{"error"', "answered 500"),
        ("200 OK", b"<html>", "not an agent"),
    ],
)
async def test_an_error_status_or_invalid_json_raises_an_agent_error(status: str, body: bytes, said: str) -> None:
    async with scripted(answering(status, [f"Content-Length: {len(body)}"], body)) as server:
        with pytest.raises(AgentError, match=said):
            await asyncio.to_thread(ask_agent, server.url, "node")


async def test_the_client_ignores_proxies_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", f"http://{HOST}:{free_port()}")
    async with scripted(answering("200 OK", ["Content-Length: 2"], b"{}")) as server:
        assert await asyncio.to_thread(ask_agent, server.url, "explain", image="a b&c") == {}
    assert server.heard[0].path == "/-/api/explain?image=a+b%26c"
