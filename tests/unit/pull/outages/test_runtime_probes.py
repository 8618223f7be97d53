"""What the agent answers to the runtime's probe, and what it concludes. The test plays the runtime."""

import asyncio
from dataclasses import dataclass

import pytest
from starlette.responses import Response

from mirror.core.errors import UnavailableError
from mirror.pull.outages.probes import PULL_S_MAX, Probe, Probes, PullFailure
from mirror.pull.outages.verdict import Result
from mirror.upstream.challenge import Challenge
from mirror.upstream.destination_policy import DestinationPolicy
from tests.support.fake_edges import call
from tests.support.upstreams import NO_POLICY
from tests.unit.pull.moving_tag import REPOSITORY

pytestmark = pytest.mark.simulated_time

URL = "https://registry.test/v2/lib/app/manifests/probe"
REDIRECT = 307, URL
NOT_FOUND = 404, None
NO_ROUTE = PullFailure("dial tcp: no route to host")
FORBIDDEN = PullFailure(
    'failed to do request: destination policy: Head "https://10.0.0.1/v2/lib/app/manifests/probe": '
    "dial tcp 10.0.0.1:443: callscreen: blocked 10.0.0.1 port 443 (private): class not permitted"
)


@dataclass
class Runtime:
    """Asks the agent with `query` unless that is None, and ends its pull with `error` after `pull_s`."""

    error: PullFailure | Exception | None = NO_ROUTE
    is_recent: bool = True
    query: str | None = "?ns=registry.test"
    pull_s: float = 0
    direct: PullFailure | Exception | None = None

    async def probe(self, mirror_status=0):
        self.probes = Probes(self, NO_POLICY)
        self.last = Probe(REPOSITORY, mirror_status=mirror_status)
        return await self.probes.ask(self.last, URL)

    async def needs_redirect(self):
        return self.is_recent

    async def pull_error(self, image):
        if self.query is not None:
            self.answer = await self.get(image.rpartition(":")[2])
        await asyncio.sleep(self.pull_s)
        if isinstance(self.error, Exception):
            raise self.error
        return self.error

    async def direct_error(self, url):
        assert url == URL
        if isinstance(self.direct, Exception):
            raise self.direct
        return self.direct

    async def get(self, tag):
        app = self.probes.in_front_of(Response(b"an image"))
        response = await call(app, "HEAD", f"/v2/lib/app/manifests/{tag}{self.query}", {})
        await response.aclose()
        return response.status, response.headers.get("Location")


@pytest.mark.parametrize(
    ("runtime", "mirror_status", "answer", "prefers_status"),
    [
        pytest.param(Runtime(), 0, REDIRECT, True, id="containerd 2"),
        pytest.param(Runtime(is_recent=False), 0, NOT_FOUND, False, id="containerd 1.6"),
        pytest.param(Runtime(is_recent=False), 404, NOT_FOUND, False, id="and a mirror that lacks the tag"),
        pytest.param(Runtime(is_recent=False), 403, REDIRECT, False, id="and a mirror that refuses"),
        pytest.param(Runtime(query=""), 403, NOT_FOUND, False, id="Docker's classic store"),
    ],
)
async def test_the_agents_answer_does_not_hide_the_registrys_error(runtime, mirror_status, answer, prefers_status):
    assert await runtime.probe(mirror_status) is Result.FAILED
    assert runtime.answer == answer
    assert runtime.last.prefers_status == prefers_status


async def test_the_tag_of_a_finished_probe_is_not_redirected_and_other_tags_pass():
    runtime = Runtime()
    await runtime.probe()
    assert await runtime.get(runtime.last.tag) == NOT_FOUND
    assert await runtime.get("v1") == (200, None)


@pytest.mark.parametrize(
    ("runtime", "result"),
    [
        pytest.param(Runtime(None), Result.ANSWERED, id="the pull works"),
        pytest.param(Runtime(pull_s=2 * PULL_S_MAX, error=None), Result.FAILED, id="it hangs"),
        pytest.param(Runtime(UnavailableError()), Result.UNKNOWN, id="the runtime cannot be asked"),
        pytest.param(Runtime(query=None), Result.UNKNOWN, id="it fails without the mirror"),
        pytest.param(Runtime(PullFailure("", 404), query=None), Result.ANSWERED, id="it is answered without it"),
    ],
)
async def test_only_the_failure_of_a_runtime_that_uses_the_mirror_counts(runtime, result):
    assert await runtime.probe() is result


@pytest.mark.parametrize(
    ("direct", "result"),
    [
        (PullFailure("pull access denied"), Result.ANSWERED),
        (NO_ROUTE, Result.FAILED),
        (UnavailableError(), Result.UNKNOWN),
    ],
)
async def test_a_direct_pull_replaces_a_redirect_that_the_runtime_may_not_follow(direct, result):
    assert await Runtime(FORBIDDEN, direct=direct).probe() is result


async def test_without_a_runtime_nothing_is_known():
    assert await Probes(None, NO_POLICY).ask(Probe(REPOSITORY), URL) is Result.UNKNOWN


@pytest.mark.parametrize(
    ("error", "is_refused"),
    [(PullFailure("failed to fetch oauth token: unexpected status: 401 Unauthorized"), True), (NO_ROUTE, False)],
)
async def test_a_probe_shows_whether_the_runtimes_own_password_was_refused(error, is_refused):
    runtime = Runtime(error)
    await runtime.probe()
    assert runtime.last.is_login_refused == is_refused


# Tokens that only the runtime can fetch.

CHALLENGE = Challenge("https://auth.test/token", "registry", "repository:lib/app:pull")


class LoggingIn:
    """Answers a challenge with `token` twice, if it has one, and then goes on to a registry that hangs."""

    def __init__(self, token, destinations=NO_POLICY):
        self.token = token
        self.probes = Probes(self, destinations)
        self.is_loaded = False
        self.is_pulling = False

    async def needs_redirect(self):
        self.is_loaded = True

    async def pull_error(self, image):
        assert self.is_loaded, "loading the runtime's client in a pull would block the agent"
        self.tag = image.rpartition(":")[2]
        self.is_pulling = True
        try:
            self.challenge = Challenge.find((await self.get({})).headers.items())
            if self.token:
                login = {"Authorization": f"Bearer {self.token}"}
                self.again = asyncio.gather(self.get(login), self.get(login))
            await asyncio.sleep(2 * PULL_S_MAX)
        finally:
            self.is_pulling = False

    async def get(self, headers):
        response = await call(self.probes.in_front_of(Response()), "HEAD", f"/v2/lib/app/manifests/{self.tag}", headers)
        await response.aclose()
        return response


@pytest.mark.parametrize("token", ["anonymous", None])
async def test_the_agent_gets_the_runtimes_token_and_then_ends_its_pull(token):
    runtime = LoggingIn(token)
    assert await runtime.probes.fetch_token(REPOSITORY, CHALLENGE) == token
    await asyncio.sleep(1)
    assert (runtime.challenge, runtime.is_pulling) == (CHALLENGE, False)
    assert (await runtime.get({})).status == 404
    if token:
        assert [each.status for each in await runtime.again] == [404, 404]


async def test_a_runtime_that_could_be_led_to_loopback_learns_no_token_server():
    runtime = LoggingIn(None, DestinationPolicy(lambda: True))
    assert await runtime.probes.fetch_token(REPOSITORY, CHALLENGE) is None
    assert runtime.challenge is None


async def test_without_a_runtime_there_is_no_token():
    assert await Probes(None, NO_POLICY).fetch_token(REPOSITORY, CHALLENGE) is None
