"""A program that takes the port of a stopped agent, asks for a login, and prints each `Authorization` header.

    python impostor.py PORT KEY_FILE

It answers in TLS with the key in KEY_FILE, or in plain HTTP, as the client begins.
"""

import socket
import socketserver
import ssl
import sys
from contextlib import suppress
from http.server import BaseHTTPRequestHandler


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        sys.stdout.write(f"got {self.headers.get('Authorization')}\n")
        sys.stdout.flush()
        self.send_response(404 if "Authorization" in self.headers else 401)
        self.send_header("WWW-Authenticate", 'Basic realm="other"')
        self.end_headers()

    do_HEAD = do_GET  # noqa: N815


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True

    def finish_request(self, request, client_address) -> None:
        with suppress(OSError):
            if request.recv(1, socket.MSG_PEEK) == b"\x16":
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(sys.argv[2])
                request = context.wrap_socket(request, server_side=True)
            with request:
                Handler(request, client_address, self)


if __name__ == "__main__":
    with Server(("127.0.0.1", int(sys.argv[1])), Handler) as server:
        sys.stdout.write("listening\n")
        sys.stdout.flush()
        server.serve_forever()
