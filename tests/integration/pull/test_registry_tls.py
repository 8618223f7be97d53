"""The agent accepts the same TLS setups as containerd, tested against a real nginx with certificates from `openssl`.

The client runs on uvloop, as in an agent.
"""

import asyncio
import random
import subprocess
from contextlib import aclosing, asynccontextmanager

import pytest
import uvloop

from mirror.config.runtimes.existing_hosts import read_hosts
from mirror.core.content.source import Request, read_chunks
from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, Kind, Repository
from mirror.upstream.challenge import Challenge
from mirror.upstream.endpoints import Registries
from tests.lab.process import Process
from tests.lab.requirements import require
from tests.support.ports import free_port
from tests.support.serving import HOST
from tests.support.upstreams import upstream_of

REGISTRY = "registry.test"
LAYER = random.Random(1).randbytes(9_000_001)
PASSWORD = "Basic bmFtZTp3b3Jk"
CA = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign\n"
SERVER = f"subjectAltName=IP:{HOST}\n"
CLIENT = "extendedKeyUsage=clientAuth\n"


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    require("nginx", "openssl")
    directory = tmp_path_factory.mktemp("keys")

    def openssl(*words):
        subprocess.run(["openssl", *words], cwd=directory, check=True, capture_output=True)

    def make(name, signer=None, extensions=""):
        new = ["req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", f"/CN={name}"]
        new += ["-keyout", f"{name}.key"]
        if signer is None:  # without key usage, which Python 3.13 demands by default
            openssl(*new, "-x509", "-out", f"{name}.crt")
            return
        (directory / "extensions").write_text(extensions)
        openssl(*new, "-out", "request")
        signed = ["-CA", f"{signer}.crt", "-CAkey", f"{signer}.key", "-CAcreateserial", "-extfile", "extensions"]
        openssl("x509", "-req", "-in", "request", *signed, "-out", f"{name}.crt")

    make("root")
    make("stranger")
    make("intermediate", "root", CA)
    make("server", "root", SERVER)
    make("bare", "root", SERVER + "authorityKeyIdentifier=none\n")
    make("below", "intermediate", SERVER)
    make("client", "root", CLIENT)
    make("other-client", "stranger", CLIENT)
    return directory


@asynccontextmanager
async def nginx(directory, keys, certificate="server", settings=""):
    """Serves `LAYER` and a token, with TLS unless `certificate` is None. Yields its address."""
    port = free_port()
    (directory / "layer").write_bytes(LAYER)
    tls = f"ssl; ssl_certificate {keys}/{certificate}.crt; ssl_certificate_key {keys}/{certificate}.key"
    temporary = "".join(
        f"{kind}_temp_path {directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid {directory}/pid; error_log stderr; events {{}}
        http {{
            {temporary} log_format seen '$scheme $status $http_authorization'; access_log {directory}/seen seen;
            server {{
                listen {HOST}:{port} {tls if certificate else ""}; root {directory}; {settings}
                location /v2/ {{ try_files /layer =404; }}
                location /token {{ return 200 '{{"token": "right"}}'; }}
            }}
        }}""")
    process = Process("nginx", ["nginx", "-e", "stderr", "-c", directory / "nginx.conf"], directory / "log")
    await process.start()
    try:
        await process.listening(HOST, port)
        yield f"{HOST}:{port}"
    finally:
        await process.stop()


def with_hosts_toml(hosts_toml, keys):
    return upstream_of(Registries({}, {REGISTRY: read_hosts(REGISTRY, hosts_toml, keys, own_port=1)}))


async def pull(upstream, pause_s=0.0):
    request = Request(Repository(REGISTRY, "team/app"), Kind.BLOB, Digest.of(LAYER), authorization=PASSWORD)
    content, data = await upstream.open(request), bytearray()
    async with aclosing(read_chunks(content.body)) as chunks:
        async for chunk in chunks:
            data += chunk
            await asyncio.sleep(pause_s)
    return Digest.of(bytes(data)) == Digest.of(LAYER)


def seen(directory):
    return (directory / "seen").read_text().splitlines()


@pytest.mark.parametrize(
    ("shown", "ca"), [("server", "root"), ("bare", "root"), ("below", "intermediate"), ("server", "server")]
)
def test_a_root_an_intermediate_or_the_certificate_itself_can_be_the_ca(tmp_path, keys, shown, ca):
    async def main():
        async with nginx(tmp_path, keys, shown) as address:
            async with with_hosts_toml(f'server = "https://{address}"\nca = "{ca}.crt"', keys) as upstream:
                assert await pull(upstream)
            async with with_hosts_toml(f'server = "https://{address}"\nca = "stranger.crt"', keys) as upstream:
                with pytest.raises(UnavailableError, match="not trusted"):
                    await pull(upstream)

    uvloop.run(main())


@pytest.mark.parametrize("keepalive_s", [0, 60])
def test_a_slow_reader_gets_the_end_of_a_layer_whether_or_not_the_server_closes(tmp_path, keys, keepalive_s):
    async def main():
        async with (
            nginx(tmp_path, keys, settings=f"keepalive_timeout {keepalive_s};") as address,
            with_hosts_toml(f'server = "https://{address}"\nca = "root.crt"', keys) as upstream,
        ):
            assert [await pull(upstream, pause_s=0.002) for _ in range(8)] == [True] * 8

    uvloop.run(main())
    assert len(seen(tmp_path)) == 8


@pytest.mark.parametrize("setting", ["skip_verify = true", 'ca = "root.crt"'])
@pytest.mark.parametrize(("certificate", "scheme"), [("server", "https"), (None, "http")])
def test_an_http_host_with_tls_settings_is_tried_with_tls_first(tmp_path, keys, setting, certificate, scheme):
    async def main():
        async with (
            nginx(tmp_path, keys, certificate) as address,
            with_hosts_toml(f'server = "http://{address}"\n{setting}', keys) as upstream,
        ):
            assert [await pull(upstream) for _ in range(2)] == [True] * 2

    uvloop.run(main())
    assert [line for line in seen(tmp_path) if PASSWORD in line] == [f"{scheme} 200 {PASSWORD}"] * 2
    assert len(seen(tmp_path)) == (2 if certificate else 3), "an open plain connection spares the second handshake"


def test_an_untrusted_certificate_is_no_reason_to_send_the_password_in_the_clear(tmp_path, keys):
    async def main():
        async with (
            nginx(tmp_path, keys) as address,
            with_hosts_toml(f'server = "http://{address}"\nca = "stranger.crt"', keys) as upstream,
        ):
            with pytest.raises(UnavailableError, match="not trusted"):
                await pull(upstream)

    uvloop.run(main())
    assert seen(tmp_path) == []


@pytest.mark.parametrize("names", [["client", "other-client"], ["other-client", "client"]])
def test_registry_and_token_server_get_the_client_certificate_that_they_accept(tmp_path, keys, names):
    pairs = [[f"{name}.crt", f"{name}.key"] for name in names]
    settings = f"ssl_verify_client on; ssl_client_certificate {keys}/root.crt;"

    async def main():
        async with (
            nginx(tmp_path, keys, settings=settings) as address,
            with_hosts_toml(f'server = "https://{address}"\nca = "root.crt"\nclient = {pairs}', keys) as upstream,
        ):
            assert await upstream.token(REGISTRY, Challenge(f"https://{address}/token"), None) == "right"
            assert await pull(upstream)

    uvloop.run(main())
    assert sum(" 400 " in line for line in seen(tmp_path)) == names.index("client")
