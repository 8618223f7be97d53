"""`AnonymousRequests` on a node that adds credentials: what it asks, and whom an answer concerns. Time is simulated."""

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import AsyncMock

import pytest

from mirror.core.errors import RefusedError
from mirror.core.oci import Digest, Repository
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.pull.access.anonymous import SKIP_S, AnonymousRequests
from mirror.pull.access.node_credentials import NodeCredentials
from mirror.pull.access.open_here import ABANDONED_S, OpenHere
from mirror.pull.access.open_repositories import OpenRepositories
from mirror.pull.access.proof import Fact
from mirror.pull.policy import Policy
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.gating import lone_grants
from tests.unit.pull.access.one_node import APP, CHALLENGE, MANIFEST
from tests.unit.pull.outages.certificate_errors import caused_by

pytestmark = pytest.mark.simulated_time

DOWN = caused_by(ConnectionRefusedError())
ELSEWHERE = replace(MANIFEST, repository=Repository(APP.registry, "another"))
PUBLIC = "anybody", Fact.ALLOWED
PRIVATE = "anybody", Fact.DENIED
SERVED = "node", Fact.ALLOWED
REFUSED = "node", Fact.DENIED


class Host(NamedTuple):
    """A host's status or error without credentials, and with the agent's login or a header if it gets one."""

    bare: object
    login: object = None
    header: object = None


class Hosts:
    """Plays the upstream of one node. All hosts have served it before, and the last one is the registry."""

    def __init__(self, *hosts):
        self.hosts = {f"https://host{number}.test": host for number, host in enumerate(hosts)}
        self.endpoints = tuple(
            Endpoint(url, headers=(("X-Key", "secret"),) if host.header else ()) for url, host in self.hosts.items()
        )
        self.asked = []
        self.refused_digest = None
        self.needs_token = False
        self.is_postponed = False
        self.logins = SimpleNamespace(
            has_files=True, login_for=self.login_for, has_postponed=lambda *_: self.is_postponed
        )
        self.tokens = SimpleNamespace(fetch_for_check=AsyncMock(return_value="token"))
        self.condition = SimpleNamespace(was_never_reached=lambda *_: True)
        grants = lone_grants()
        credentials = NodeCredentials(grants, Registries({APP.registry: self.endpoints}), self.logins, None)
        self.open = OpenHere(OpenRepositories(grants, Policy, lambda _repository: False), credentials)
        self.requests = AnonymousRequests(self, self.open, AsyncMock(return_value="the runtime's"))

    async def ask(self, request=MANIFEST, **options):
        """Return the findings. `asked` then has the credentials of each request that this call has sent."""
        self.asked.clear()
        await self.open.credentials.refresh(request.repository)
        found = await self.requests.ask(request, **options)
        return [("anybody" if ANYBODY in each.client else "node", each.proof.fact) for each in found]

    def route(self, _request):
        return self.endpoints

    def has_served(self, _endpoint):
        return True

    async def login_for(self, _repository, endpoint):
        return "a login" if self.hosts[endpoint.url].login else ""

    async def head_at(self, endpoint, request):
        if self.needs_token and request.authorization is None:
            return CHALLENGE
        host = self.hosts[endpoint.url]
        added = "header" if endpoint.headers else "bare"
        if host.login and endpoint.takes_login:
            added = "login"
        self.asked.append(added)
        answer = 401 if request.reference == self.refused_digest else getattr(host, added)
        if isinstance(answer, Exception):
            raise answer
        return None if answer == 200 else RefusedError(answer)


@pytest.mark.parametrize(
    ("hosts", "found"),
    [
        pytest.param([Host(200, login=200)], [PUBLIC, SERVED], id="both are served"),
        pytest.param([Host(401, login=401)], [PRIVATE, REFUSED], id="both are refused"),
        pytest.param([Host(401, login=200)], [PRIVATE, SERVED], id="only the login is served"),
        pytest.param([Host(200, login=401)], [REFUSED, PUBLIC], id="only the login is refused"),
    ],
)
async def test_the_answer_to_the_nodes_credentials_decides_unless_only_they_are_refused(hosts, found):
    assert await Hosts(*hosts).ask() == found


@pytest.mark.parametrize(
    ("hosts", "found"),
    [
        pytest.param([Host(401, login=401), Host(DOWN)], [PRIVATE, REFUSED], id="it refuses its login too"),
        pytest.param([Host(401, login=200), Host(DOWN)], [SERVED], id="it needs its login"),
        pytest.param([Host(401, header=200), Host(DOWN)], [SERVED], id="it needs its header"),
        pytest.param([Host(401), Host(DOWN, login=200)], [PRIVATE, SERVED], id="it never gets credentials"),
    ],
)
async def test_a_caches_refusal_applies_only_if_the_request_had_its_usual_credentials(hosts, found):
    assert await Hosts(*hosts).ask() == found


@pytest.mark.parametrize(("host", "found"), [(Host(401), [PRIVATE]), (Host(401, login=200), [PRIVATE, SERVED])])
async def test_a_postponed_login_does_not_excuse_the_refusal_of_a_request_that_would_get_none(host, found):
    node = Hosts(host)
    node.is_postponed = True
    assert await node.ask() == found


@pytest.mark.parametrize(
    ("hosts", "skips_bare", "asked"),
    [
        pytest.param([Host(401)], False, ["bare"], id="the node has no credentials"),
        pytest.param([Host(200), Host(200, login=200)], False, ["bare"], id="a cache has needed none"),
        pytest.param([Host(200, login=200)], True, ["login"], id="a yes is enough"),
        pytest.param([Host(200, login=401)], True, ["login", "bare"], id="a no is not"),
    ],
)
async def test_a_request_is_repeated_without_credentials_only_if_that_can_show_more(hosts, skips_bare, asked):
    node = Hosts(*hosts)
    await node.ask(skips_bare=skips_bare)
    assert node.asked == asked


@pytest.mark.parametrize(
    ("request_", "after_s", "asked"),
    [(ELSEWHERE, SKIP_S - 1, ["login"]), (ELSEWHERE, SKIP_S + 1, ["login", "bare"]), (MANIFEST, SKIP_S + 1, ["login"])],
)
async def test_a_failed_bare_request_pauses_those_to_its_host_and_for_longer_those_for_its_repository(
    request_, after_s, asked
):
    node = Hosts(Host(DOWN, login=200))
    await node.ask()
    await asyncio.sleep(after_s)
    assert await node.ask(request_) == [SERVED]
    assert node.asked == asked


async def test_a_host_that_has_failed_with_credentials_is_still_asked_without_them():
    assert await Hosts(Host(200, login=DOWN), Host(401, login=200)).ask() == [PUBLIC, SERVED]


@pytest.mark.parametrize(("age_s", "found"), [(ABANDONED_S - 1, [SERVED]), (ABANDONED_S + 1, [PRIVATE, SERVED])])
async def test_a_repository_that_no_node_can_confirm_stays_public_until_its_answer_is_abandoned(
    monkeypatch, age_s, found
):
    clock = asyncio.get_running_loop().time
    monkeypatch.setattr(time, "time", lambda: 1.8e9 + clock())
    node = Hosts(Host(DOWN, login=200))
    node.open.grants.allow(APP, [ANYBODY], clock())
    await asyncio.sleep(age_s)
    assert await node.ask() == found


async def test_only_the_bare_request_fetches_its_token_without_the_nodes_headers():
    node = Hosts(Host(200, header=200))
    node.needs_token = True
    await node.ask()
    assert [each.kwargs["is_bare"] for each in node.tokens.fetch_for_check.call_args_list] == [False, True]


async def test_the_runtimes_token_does_not_make_a_repository_public_because_the_runtime_adds_the_headers():
    node = Hosts(Host(200, header=200))
    node.needs_token = True
    node.tokens.fetch_for_check.side_effect = DOWN
    assert await node.ask() == [SERVED]


async def test_a_check_asks_as_the_same_kind_of_client_but_without_its_password():
    podman = replace(MANIFEST, all_or_nothing=True, user_agent="podman")
    [finding] = await Hosts(Host(200)).requests.ask(replace(podman, authorization="Bearer login"))
    assert (finding.request, finding.request.user_agent) == (podman, "podman")


async def test_the_refusal_of_a_further_image_is_about_that_image():
    node = Hosts(Host(200))
    node.refused_digest = Digest.of(b"a private image")
    [finding] = await node.requests.ask(MANIFEST, further=[node.refused_digest])
    assert (finding.request.reference, finding.proof.fact) == (node.refused_digest, Fact.DENIED)
