"""Reads small responses with aiohttp.

aiohttp takes 10 MB of memory and a tenth of a second to load. So pulls do not use it, and this module is imported only
by code that needs it, such as the discovery of seeds through the Kubernetes API or an HTTP page.
"""

from typing import Final

import aiohttp

CLIENT_ERRORS: Final = (aiohttp.ClientError, TimeoutError, OSError, ValueError)
"""The errors that aiohttp raises for a failed request. ValueError means that it cannot use the URL."""


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Read the whole body. Raises one of `CLIENT_ERRORS`, also if it exceeds `bytes_max`."""
    data = bytearray()
    async for chunk in response.content.iter_any():
        data += chunk
        if len(data) > bytes_max:
            raise ValueError(f"an answer of more than {bytes_max} bytes")
    return bytes(data)
