"""Opens connections whose TLS handshake is silent, cut, broken or complete, and keeps them open.

    python unfinished_handshakes.py COUNT HOST:PORT...

COUNT is the number of connections of each unfinished kind at each port. One more completes its handshake, and idles.
"""

import signal
import socket
import ssl
import sys
from contextlib import suppress

CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CONTEXT.check_hostname = False
CONTEXT.verify_mode = ssl.CERT_NONE


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        CONTEXT.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


if __name__ == "__main__":
    hello = client_hello()
    connections = []
    for endpoint in sys.argv[2:]:
        host, port = endpoint.split(":")
        for sent in [b"", hello[:20], hello, b"\x16 is not a handshake"] * int(sys.argv[1]):
            connections.append(socket.create_connection((host, int(port))))
            connections[-1].sendall(sent)
        connections.append(CONTEXT.wrap_socket(socket.create_connection((host, int(port)))))
    sys.stdout.write("connected\n")
    sys.stdout.flush()
    signal.pause()
