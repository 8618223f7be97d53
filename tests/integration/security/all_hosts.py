"""An HTTPS proxy that forwards nothing. It plays every host itself, and records the markers that each one gets.

- `auth.HOST` is the token server of HOST.
- `storage.test` serves the blobs to which registries redirect.
- The proxy refuses connections to `blocked.test`.
- Every other host is a registry. It requires one of its own markers, unless it is `PUBLIC`.

Words in a repository's name choose how it behaves:

| word | effect |
|---|---|
| `basic` | the registry asks for a password instead of a token |
| `large` | the layer has about 10 MB |
| `mirrored` | `mirror.test` has the image too |
| `moved` | blobs redirect to `moved.test`, which asks for a login of its own |
| `blocked` | blobs redirect to `blocked.test` |
| `refused` | the token server refuses every login |
"""

import json
import re
import secrets
import ssl
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import trustme

from mirror.core.oci import OCI_MANIFEST, Digest
from tests.integration.security.markers import Marker, markers_in

PUBLIC = {"public.test", "jobs.test", "mirror.test"}


@cache
def image(registry, repository):
    """The manifest, config and layer of an image, by their paths. Each contains `CONTENT OF registry`."""

    def describe(blob):
        return {"digest": str(Digest.of(blob)), "size": len(blob), "mediaType": "application/octet-stream"}

    label = f"CONTENT OF {registry}/{repository}"
    config, layer = (
        json.dumps({"author": label}).encode(),
        label.encode() * (300_000 if "large" in repository else 4000),
    )
    document = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": describe(config), "layers": [describe(layer)]}
    manifest = json.dumps(document | {"annotations": {"label": label}}).encode()
    blobs = {f"blobs/{Digest.of(each)}": each for each in (config, layer)}
    return {"manifests/v1": manifest, f"manifests/{Digest.of(manifest)}": manifest, **blobs}


class AllHosts(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Connection)
        self.ca = trustme.CA()
        self.tls_context = cache(self._tls_context)
        self.are_down = False
        self.received = set()

    def record(self, recipient, text):
        """Record the markers that a host, or an output such as a log, has got."""
        self.received.update({(recipient, marker) for marker in markers_in(text)})

    def respond(self, host, target, authorization):
        """Return the status, headers and body of a host's response."""
        is_logged_in = any(marker.may_reach(host) for marker in markers_in(authorization))
        if self.are_down:
            return 503, {}, b""
        if host.startswith("auth."):
            holder = Marker("token", host.removeprefix("auth.")) if is_logged_in else "anonymous"
            body = json.dumps({"token": f"{holder}{secrets.token_hex(4)}"}).encode()
            return (401, {}, b"") if "refused" in target else (200, {}, body)
        match = re.match(r"/v2/(?:library/)?(\w+)/([^?]+)", target)
        repository, path = match.groups() if match else ("", "")
        if host == "mirror.test" and "mirrored" not in repository:
            return 404, {}, b""
        if is_logged_in or host == "storage.test" or (host in PUBLIC and authorization):
            return _content(host, dict(parse_qsl(urlsplit(target).query)).get("ns", host), repository, path)
        return 401, {"WWW-Authenticate": _challenge(host, repository)}, b""

    def handle_error(self, *_):
        """Agents close connections at any time."""

    def _tls_context(self, host):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.ca.issue_cert(host).configure_cert(context)
        context.sslsocket_class = _Tunnel
        return context


class _Tunnel(ssl.SSLSocket):
    def __del__(self):
        self.close()  # `wrap_socket` leaves its socket open if the connection was reset before the handshake


def _challenge(host, repository):
    if "basic" in repository and host != "cache.test":  # a runtime would send its password to a cache that asks
        return 'Basic realm="registry"'
    return f'Bearer realm="https://auth.{host}/",service="{host}",scope="repository:{repository}:pull"'


def _content(host, registry, repository, path):
    if (data := image(registry, repository).get(path)) is None:
        return 404 if repository else 200, {"Content-Type": "application/json"}, b"{}"
    if path.startswith("blobs") and host != "storage.test":
        other = next((f"{word}.test" for word in ("moved", "blocked") if word in repository), "storage.test")
        url = f"https://{other}/v2/{repository}/{path}?ns={registry}&signature={Marker('signed_url', other)}"
        return 307, {"Location": url}, b""
    return 200, {"Content-Type": OCI_MANIFEST, "Docker-Content-Digest": str(Digest.of(data))}, data


class _Connection(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, *arguments, host="a connection without TLS"):
        self.host = host
        super().__init__(*arguments)

    def do_CONNECT(self):
        self.server.record("proxy", f"{self.path} {self.headers}")
        host = self.path.partition(":")[0]
        self.close_connection = True
        if host == "blocked.test":
            self.send_error(407)
            return
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        with self.server.tls_context(host).wrap_socket(self.request.dup(), server_side=True) as tunnel:
            _Connection(tunnel, self.client_address, self.server, host=host)

    def do_GET(self):
        self.wfile.write(self._send_head())

    def do_HEAD(self):
        self._send_head()

    def _send_head(self):
        self.server.record(self.host, f"{self.path} {self.headers}")
        status, headers, body = self.server.respond(self.host, self.path, self.headers.get("Authorization", ""))
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        return body

    def log_message(self, *_):
        pass
