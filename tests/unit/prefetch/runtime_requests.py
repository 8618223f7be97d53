"""Records of a runtime's requests, as the listener reports them."""

from mirror.core.content.response_record import ResponseRecord
from mirror.core.content.source import Content, MemoryBody, Request
from mirror.core.oci import OCTET_STREAM, Descriptor, Digest, Kind

DIGEST = Digest.of(b"something")


def answer(repository, reference, method="GET", kind=Kind.MANIFEST, status=200, client="containerd"):
    record = ResponseRecord(0.0, method, request=Request(repository, kind, reference, user_agent=client), status=status)
    if method == "GET" and status == 200:
        record.content = Content(Descriptor(OCTET_STREAM, DIGEST, 1), range(1), MemoryBody(b"a"), "store")
    return record
