"""Authorizes incoming connections for libzmq (ZAP, ZeroMQ RFC 27).

Without a ZAP handler, a CURVE server accepts every client that knows its public key. This handler accepts only clients
that prove that they have one of the cluster's key pairs.
"""

import hmac
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

ENDPOINT: Final = "inproc://zeromq.zap.01"
DOMAIN: Final = b"gossip"
_VERSION: Final = b"1.0"


def answer(request: Sequence[bytes], public_keys: Sequence[bytes]) -> list[bytes]:
    """Return the reply to a ZAP request, which accepts the client with status 200 or refuses it with 400.

    The client is accepted if the request is for `DOMAIN`, uses CURVE, and has a key from `public_keys`.

    A request is [version, request id, domain, address, identity, mechanism, credentials ...]. For CURVE, the
    credentials are the client's public key as 32 raw bytes.
    """
    request_id = request[1] if len(request) > 1 else b""
    domain_and_mechanism = (*request[2:3], *request[5:6])
    credentials = request[6:]
    if (
        domain_and_mechanism == (DOMAIN, b"CURVE")
        and len(credentials) == 1
        and any(hmac.compare_digest(credentials[0], public_key) for public_key in public_keys)
    ):
        return [_VERSION, request_id, b"200", b"OK", b"member", b""]
    return [_VERSION, request_id, b"400", b"not a member", b"", b""]
