"""`skvaller configure` never points a runtime at a port that accepts connections and does not answer."""

import asyncio
import socket
from typing import TYPE_CHECKING

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from mirror.cli import main
from mirror.config.runtimes import silent_port
from mirror.config.runtimes.silent_port import is_silent

if TYPE_CHECKING:
    from pathlib import Path


def configure(certs: Path, *flags: str) -> object:
    with pytest.raises(SystemExit) as ended:
        main(["configure", f"--certs-dir={certs}", *flags])
    return ended.value.code


@pytest.mark.parametrize("pushed", [[], ["skvaller.internal"]])
def test_configure_removes_the_mirror_while_its_port_is_silent_except_for_pushed_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], pushed: list[str]
) -> None:
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{port.getsockname()[1]}"
        flags = [f"--mirror={url}", *(f"--registry={name}={url}" for name in pushed)]
        assert configure(tmp_path, *flags) == 0  # the port refuses connections, as before an agent starts
        assert (tmp_path / "_default" / "hosts.toml").exists()

        port.listen()
        monkeypatch.setattr(silent_port, "ANSWER_S_MAX", 0.05)
        assert configure(tmp_path, *flags) == 1
    assert [each.parent.name for each in tmp_path.glob("*/hosts.toml")] == pushed
    assert f"{url} and does not answer" in capsys.readouterr().err


def test_configure_removes_podmans_drop_in_while_the_port_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        flags = [
            f"--mirror=http://127.0.0.1:{port.getsockname()[1]}",
            f"--registries-conf={tmp_path / 'registries.conf'}",
            "--registry=registry.test",
        ]
        assert configure(tmp_path, "--runtime=podman", *flags) == 0

        port.listen()
        monkeypatch.setattr(silent_port, "ANSWER_S_MAX", 0.05)
        assert configure(tmp_path, "--runtime=containerd", *flags) == 1
        assert list(tmp_path.glob("registries.conf.d/*")), "only the named runtimes are changed"
        assert configure(tmp_path, "--runtime=podman", *flags) == 1
    assert not list(tmp_path.glob("registries.conf.d/*"))


async def test_a_port_that_answers_with_an_error_is_not_silent() -> None:
    async def unavailable(_: web.BaseRequest) -> web.Response:
        return web.Response(status=503)

    async with RawTestServer(unavailable) as server:
        assert not await asyncio.to_thread(is_silent, f"http://127.0.0.1:{server.port}")
