"""The local API's response to an unknown path."""

import re

import aiohttp
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response

from mirror.admin.api.routes import PREFIX, create_local_api
from tests.support.serving import serving


async def test_an_unknown_path_lists_the_known_ones_in_the_format_that_programs_parse() -> None:
    async def answer(_: Request) -> Response:
        return Response()

    app = Starlette()
    app.mount(PREFIX, create_local_api({"status": answer, "find": answer}, events=None))
    async with serving(app) as url, aiohttp.ClientSession() as session, session.get(f"{url}{PREFIX}/stats") as response:
        assert response.status == 404
        found = re.search(r"there is (.*?), by GET", await response.text())
    assert found
    assert found[1].split(", ") == ["find", "status"]
