"""Only a response that the agent breaks off counts as broken."""

from unittest.mock import Mock

import pytest

from mirror.core.content.response_record import ResponseRecord
from mirror.core.content.source import Content, MemoryBody
from mirror.core.errors import UnavailableError
from mirror.core.http_server.asgi_extensions import ClientGoneError
from mirror.core.oci import OCTET_STREAM, Descriptor, Digest
from mirror.pull.oci_api.response import ContentResponse


@pytest.mark.parametrize(("error", "counted"), [(ClientGoneError("closed", 0), []), (UnavailableError("silent"), [0])])
async def test_a_client_that_gives_up_is_not_the_agents_failure(error, counted):
    async def send(message):
        if message["type"] == "http.response.body":
            raise error

    content = Content(Descriptor(OCTET_STREAM, Digest.of(b"layer"), 5), range(5), MemoryBody(b"layer"), "store")
    broken = []
    await ContentResponse(ResponseRecord(0), content, None, Mock(), broken.append, stalled=None)({}, Mock(), send)
    assert broken == counted
