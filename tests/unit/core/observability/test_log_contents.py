"""The log never contains a forged line or a credential."""

import asyncio
import io
import json
import logging
import sys
from pathlib import Path

import aiohttp
import pytest

from gossip import ClusterSecret
from mirror.core.errors import without_credentials
from mirror.core.observability.logs import HumanFormatter, JsonFormatter
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Digest
from mirror.p2p.cluster.members import Target
from mirror.p2p.peers.mac import KEY_LABEL, PeerMac
from mirror.pull.oci_api.endpoints import create_registry
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.serving import Heard, answering, scripted, serving
from tests.support.upstreams import upstream_of

HOSTILE = ["a\nERROR forged", "a\r\nforged", "\x1b[2Jcleared", "a\x00b", "a\u2028b", "\u202egnp.exe", "\x9bc1"]


def logged(formatter: logging.Formatter, *arguments: str) -> str:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter)
    handler.handle(logging.LogRecord("mirror.x", logging.WARNING, "x.py", 1, "member %s left", arguments, None))
    return stream.getvalue()


@pytest.mark.parametrize("text", HOSTILE)
def test_untrusted_text_cannot_forge_log_lines_or_control_the_terminal(text: str) -> None:
    line = logged(HumanFormatter("%(levelname)s %(message)s"), text)
    assert line.endswith(" left\n")
    assert line[:-1].isprintable()
    line = logged(JsonFormatter(), text)
    assert line.count("\n") == 1
    assert json.loads(line)["message"] == f"member {text} left"


@pytest.mark.parametrize("text", HOSTILE)
def test_the_text_of_an_exception_cannot_forge_log_lines_or_control_the_terminal(text: str) -> None:
    try:
        raise ValueError(text)
    except ValueError:
        record = logging.LogRecord("mirror.x", logging.ERROR, "x.py", 1, "it fails", (), sys.exc_info())
    first, *traceback = HumanFormatter("%(levelname)s %(message)s").format(record).split("\n")
    assert first == "ERROR it fails"
    assert "Traceback" in traceback[0]
    assert all(line.isprintable() and line.startswith(" ") for line in traceback)


def test_printable_text_is_logged_unchanged() -> None:
    assert logged(HumanFormatter("%(message)s"), "Zürich-ノード") == "member Zürich-ノード left\n"


@pytest.mark.parametrize("formatter", [HumanFormatter("%(message)s"), JsonFormatter()], ids=["human", "json"])
def test_undecodable_bytes_are_escaped(formatter: logging.Formatter) -> None:
    assert "\\udcff left" in logged(formatter, b"\xff".decode(errors="surrogateescape")).replace("\\\\", "\\")


URL = "https://name:pass@word@seeds.example:8443/list?token=c2VjcmV0#x"


@pytest.mark.parametrize("formatter", [HumanFormatter("%(message)s"), JsonFormatter()], ids=["human", "json"])
def test_a_url_is_logged_without_its_credentials(formatter: logging.Formatter) -> None:
    line = logged(formatter, URL)
    assert "https://seeds.example:8443/list?... left" in line
    try:
        raise OSError(URL)
    except OSError:
        record = logging.LogRecord("mirror.x", logging.ERROR, "x.py", 1, "it fails", (), sys.exc_info())
    assert "pass" not in formatter.format(record)


def test_text_without_credentials_is_unchanged() -> None:
    for text in ("what? a@b", "team/app@sha256:00", "http://registry.corp/v2/", "a://b c@d?e"):
        assert without_credentials(text) == text


SECRET = "c2VjcmV0LXRva2Vu"


@pytest.mark.slow
@pytest.mark.parametrize("status", ["200 OK", "401 Unauthorized", "429 Too Many", "500 Oops", "307 Moved", "nonsense"])
async def test_a_clients_credentials_are_in_no_log_and_no_answer(caplog: pytest.LogCaptureFixture, status: str) -> None:
    caplog.set_level(logging.DEBUG)
    digest = Digest.of(b"x")
    upstream_says = answering(status, ["Content-Length: 1", "Location: http://127.0.0.1:9/"], b"x")
    async with scripted(upstream_says) as server:
        registries = Registries({"registry.test": (Endpoint(server.url),)})
        async with upstream_of(registries) as upstream:
            app = create_registry(upstream, Metrics().listener("client"), lists=upstream)
            async with serving(app) as url, aiohttp.ClientSession(url) as session:
                for path in (f"blobs/{digest}", "manifests/v1", "tags/list"):
                    headers = {"Authorization": f"Bearer {SECRET}"}
                    async with session.get(f"/v2/lib/app/{path}?ns=registry.test", headers=headers) as response:
                        assert SECRET not in await response.text() + str(response.headers)
    if status != "nonsense":
        assert server.heard[0].headers["authorization"] == f"Bearer {SECRET}", "it went to the registry"
    assert SECRET not in caplog.text


@pytest.mark.parametrize("location", ["/storage?X-Amz-Signature={}&x='y'", "http://[?sig={}"])
async def test_a_signed_url_is_reported_without_its_signature(caplog: pytest.LogCaptureFixture, location: str) -> None:
    caplog.set_level(logging.DEBUG)
    digest = Digest.of(b"x")

    async def redirect(heard: Heard, writer: asyncio.StreamWriter) -> None:
        if heard.path.startswith("/storage"):
            writer.write(b"garbage\r\n\r\n")
        else:
            await answering("307 Moved", [f"Location: {location.format(SECRET)}", "Content-Length: 0"])(heard, writer)

    metrics = Metrics()
    async with (
        scripted(redirect) as server,
        upstream_of(Registries({"registry.test": (Endpoint(server.url),)})) as upstream,
    ):
        async with (
            serving(create_registry(upstream, metrics.listener("client"))) as url,
            aiohttp.ClientSession(url) as session,
        ):
            async with session.get(f"/v2/lib/app/blobs/{digest}?ns=registry.test") as response:
                assert response.status == 503
                text = await response.text()
    assert "registry.test does not answer" in text
    assert SECRET not in text + caplog.text


def test_the_clusters_secret_shows_in_no_representation(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_bytes(b"a cluster secret that is long enough")
    secret = ClusterSecret.from_file(file)
    mac = PeerMac(*secret.derive_all(KEY_LABEL))
    shown = f"{secret!r} {secret} {mac!r} {vars(mac) and ''}"
    assert "long enough" not in shown
    assert mac.sign(Target("a", "1.1"), "GET", "/", "") not in shown
