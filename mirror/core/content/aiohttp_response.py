"""Reads small responses with aiohttp.

aiohttp takes 10 MB of memory and a tenth of a second to load, so an agent imports from here only for a seed
that is a Lease or a page.
"""

from __future__ import annotations

from typing import Final

import aiohttp

CLIENT_ERRORS: Final = (aiohttp.ClientError, TimeoutError, OSError, ValueError)
"""What aiohttp raises for anything wrong between it and the server (ValueError: a URL it cannot use)."""


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """The whole body. Raises one of `CLIENT_ERRORS`, also when it is too large."""
    data = bytearray()
    async for chunk in response.content.iter_any():
        data += chunk
        if len(data) > bytes_max:
            raise ValueError(f"an answer of more than {bytes_max} bytes")
    return bytes(data)
