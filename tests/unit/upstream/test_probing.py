"""What the agent asks a registry to find out whether it is cut off, and whether a 404 hides a private repository."""

import pytest

from mirror.core.errors import RefusedError
from mirror.core.oci import Tag
from mirror.core.registry_state import RegistryState
from mirror.upstream.error_responses import OutageError
from tests.support.serving import answering, scripted
from tests.unit.upstream.scripted_registry import DIGEST, NAMED, REGISTRY, REPOSITORY, TYPE, upstream_at, wanted


@pytest.mark.parametrize(
    ("status", "headers", "is_answer"),
    [
        ("404 Not Found", [], True),
        ("401 Unauthorized", [], True),
        ("501 Not Implemented", [], True),
        ("503 Service Unavailable", [], False),
        ("200 OK", ["Content-Type: text/html"], False),
    ],
)
async def test_an_agent_that_is_cut_off_sends_only_probes_until_one_is_answered(status, headers, is_answer) -> None:
    async with scripted(answering(status, headers)) as server, upstream_at(server.url) as upstream:
        upstream.condition.report(REGISTRY, RegistryState.CUT_OFF, "the connection was refused")
        with pytest.raises(OutageError, match="the connection was refused"):
            await upstream.resolve(wanted(Tag("v1")))
        assert (await upstream.prober.probe(REPOSITORY, Tag("none")) is None) is is_answer
        assert (REGISTRY not in upstream.condition.cut_off) is is_answer
    assert [heard.path for heard in server.heard] == ["/v2/lib/app/manifests/none"]


@pytest.mark.parametrize(
    ("served", "authorization", "shows"),
    [
        (str(DIGEST), "Bearer token", True),
        ("/tags/list?n=1", "Bearer token", True),
        ("/v2/", None, True),
        ("/v2/", "Bearer token", False),
        ("nothing", None, False),
    ],
)
@pytest.mark.parametrize("otherwise", ["404 Not Found", "500 Internal Server Error"])
async def test_a_repository_shows_by_its_old_image_its_tags_or_the_lack_of_logins(
    served, authorization, shows, otherwise
) -> None:
    async def script(heard, writer) -> None:
        status = "401 Unauthorized" if heard.path == "/v2/" else otherwise
        body = b"" if heard.method == "HEAD" else b"{}"
        answer = answering(
            "200 OK" if heard.path.endswith(served) else status, [NAMED, TYPE, "Content-Length: 2"], body
        )
        await answer(heard, writer)

    async with scripted(script) as server, upstream_at(server.url) as upstream:
        assert await upstream.shows_repository(wanted(Tag("v1"), authorization=authorization), DIGEST) is shows


@pytest.mark.parametrize(
    ("path", "status", "header", "is_gone"),
    [
        ("", "404 Not Found", "Content-Type: text/plain", True),
        ("/v1", "404 Not Found", "Content-Type: application/json", False),
        ("/v1", "404 Not Found", "Docker-Distribution-Api-Version: registry/2.0", False),
        ("/v2/", "401 Unauthorized", "Content-Type: text/plain", False),
        (str(DIGEST), "200 OK", TYPE, False),
    ],
)
async def test_a_registry_is_gone_only_if_no_answer_looks_like_a_registrys(path, status, header, is_gone) -> None:
    async def script(heard, writer) -> None:
        answer = answering(status, [header]) if heard.path.endswith(path) else answering("404 Not Found", [])
        await answer(heard, writer)

    async with scripted(script) as server, upstream_at(server.url) as upstream:
        with pytest.raises(RefusedError) as refusal:
            await upstream.resolve(wanted(Tag("v1")))
        assert await upstream.prober.is_gone(wanted(DIGEST), refusal.value) is is_gone
