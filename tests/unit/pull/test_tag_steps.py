"""What `Tags` tells the outage check, the token servers and the cluster while it resolves a tag. Time is simulated."""

import asyncio
from contextlib import nullcontext, suppress
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.errors import OverQuotaError, RefusedError, SourceError
from mirror.core.oci import Descriptor, Repository, Tag
from mirror.core.registry_state import RegistryState
from mirror.p2p.cluster.keys import TagStatus
from mirror.p2p.cluster.tag_precedence import Fact, Origin
from mirror.pull.outages.detection import as_unanswered
from mirror.pull.policy import Policy, RegistryPolicy, Tags
from mirror.upstream.error_responses import InconclusiveError, OutageError
from mirror.upstream.health import WAIT_S, Server
from tests.support.gating import Alone, Heard, access_of, tags_of, unprobed_outages
from tests.unit.pull.moving_tag import NEW, OLD, REPOSITORY, V1, Objects

pytestmark = pytest.mark.simulated_time

REGISTRY = REPOSITORY.registry
KNOWN = TagStatus(OLD, 1)
DOWN = OutageError("503", 1.5)
CHALLENGE = RefusedError(401, (("WWW-Authenticate", 'Bearer realm="https://auth.test/token"'),))
LOGGED_IN = replace(V1, authorization="Bearer token")
PODMAN = replace(V1, all_or_nothing=True)
SIGNATURE = replace(V1, reference=Tag("sha256-" + "0" * 64), user_agent="docker/29.1.0 containerd-client/2.2.0")


async def as_job(ask, request):
    return await ask(request)


class Node:
    """The registry ends its requests in `failures`, one each, and then in `failure` or the image `NEW`."""

    def __init__(self, known=KNOWN, failure=None, *, failures=(), is_public=True, policy=None, **options):
        rules = Mock(return_value=policy or Policy())
        self.failure = failure
        self.failures = list(failures)
        self.asked = []
        self.heard = Heard({V1.reference: known, SIGNATURE.reference: known} if known else {})
        self.together = Alone(self)
        self.outages = unprobed_outages()
        self.condition = self.outages.condition
        self.servers = Mock(testing_early=Mock(return_value=nullcontext()), examine=AsyncMock(return_value=None))
        self.access = access_of(self, rules, *[REPOSITORY] if is_public else [])
        options |= {"outages": self.outages, "token_servers": self.servers, "remember": self.heard.remember}
        self.tags = tags_of(Objects(), self.together, self.access, self.heard, rules, clock=lambda: 9.0, **options)

    async def resolve(self, request):
        self.asked.append(request)
        await asyncio.sleep(0.01)
        if failure := self.failures.pop(0) if self.failures else self.failure:
            raise failure
        return Descriptor("m/t", NEW, 1)

    async def pull(self, request=V1, log_in=None):
        """Return the digest or the error."""
        try:
            return (await self.tags.resolve(request, log_in)).digest
        except SourceError as error:
            return error

    def is_down_already(self):
        self.condition.report(REGISTRY, RegistryState.DOWN)
        self.condition.lasted(REGISTRY, Server.REGISTRY, WAIT_S)
        return self


async def test_the_store_records_the_tag_of_a_registry_on_this_machine_but_the_cluster_does_not():
    node = Node(None)
    assert await node.pull(replace(V1, repository=Repository("localhost:5000", "app"))) == NEW
    assert (node.heard.remembered, node.heard.tags) == ([NEW], {})


async def test_an_answer_ends_an_outage():
    node = Node().is_down_already()
    await node.pull()
    assert node.condition.status(REGISTRY).state is RegistryState.UP


# The token server.


@pytest.mark.parametrize(
    ("request_", "log_in", "is_public", "is_early", "is_anonymous"),
    [
        pytest.param(V1, None, True, True, True, id="containerd"),
        pytest.param(V1, None, False, False, None, id="containerd, which will log in through the agent"),
        pytest.param(LOGGED_IN, None, True, False, False, id="a login"),
        pytest.param(LOGGED_IN, None, False, False, False, id="a login for a private image"),
        pytest.param(PODMAN, None, False, False, True, id="podman"),
        pytest.param(V1, as_job, True, False, False, id="a job"),
    ],
)
async def test_when_a_challenge_leads_to_a_test_of_the_token_server(
    request_, log_in, is_public, is_early, is_anonymous
):
    node = Node(failure=CHALLENGE, is_public=is_public)
    await node.pull(request_, log_in)
    assert node.servers.testing_early.called == is_early
    assert node.servers.authenticated.called == (request_ is LOGGED_IN)
    examined = [each.kwargs["is_anonymous"] for each in node.servers.examine.mock_calls]
    assert examined == ([] if is_anonymous is None else [is_anonymous])


async def test_a_refusal_of_a_private_image_that_offers_no_login_is_examined():
    node = Node(failure=RefusedError(403), is_public=False)
    await node.pull()
    assert node.servers.examine.called


# Repetitions.


async def test_only_the_first_request_is_shared_with_other_nodes_and_counts_for_the_pull():
    node = Node(failures=[DOWN])
    assert await node.pull() == NEW
    assert len(node.together.asked) == 1
    assert [each.trace is V1.trace for each in node.asked] == [True, False]


async def test_a_registry_that_is_down_is_asked_without_a_detour_through_another_node():
    node = Node().is_down_already()
    assert (await node.pull(), node.together.asked) == (NEW, [])


@pytest.mark.parametrize(("log_in", "shares"), [(None, False), (as_job, True)])
async def test_jobs_share_a_lookup_in_a_repository_that_is_not_known_to_be_public(log_in, shares):
    node = Node(None, is_public=False, policy=Policy({REGISTRY: RegistryPolicy(tags=Tags.CLUSTER)}))
    await node.pull(LOGGED_IN, log_in)
    ((age_max_s, _),) = node.together.asked
    assert (age_max_s > 0) == shares


async def test_the_failure_of_an_unknown_tag_is_followed_up_to_find_an_outage():
    node = Node(None, DOWN)
    assert await node.pull() is DOWN
    await asyncio.sleep(WAIT_S)
    assert node.condition.is_down(REGISTRY)


async def test_a_rate_limit_for_an_unknown_tag_is_recorded_and_not_used_up_further():
    node = Node(None, OverQuotaError("429", 60))
    await node.pull()
    await asyncio.sleep(WAIT_S)
    assert (len(node.asked), node.condition.limited_tags()) == (1, [REGISTRY])


async def test_an_answer_for_which_no_client_waits_does_not_outdate_the_last_known_image():
    node = Node(failures=[DOWN] * 6)
    with suppress(TimeoutError):
        await asyncio.wait_for(node.pull(), 0.1)
    await asyncio.sleep(WAIT_S)
    assert len(node.asked) == 7
    assert node.heard.tags[V1.reference] == KNOWN


# The last known image.


async def test_a_runtime_that_may_have_a_newer_image_gets_the_registrys_own_error():
    node = Node(failure=DOWN, may_have_newer=AsyncMock(return_value=True)).is_down_already()
    assert await node.pull() is DOWN


async def test_known_signatures_are_served_in_an_outage():
    assert await Node(failure=DOWN).is_down_already().pull(SIGNATURE) == OLD


async def test_unknown_signatures_get_the_token_servers_error_and_not_the_challenge():
    node = Node(None, CHALLENGE)
    node.servers.examine.return_value = unanswered = as_unanswered("down", kept=True)
    assert await node.pull(SIGNATURE) is unanswered.failure


@pytest.mark.parametrize(
    ("known", "is_outage"),
    [
        pytest.param(KNOWN, True, id="the answer is verified"),
        pytest.param(TagStatus(stored=OLD, meaning=Fact(Origin.REGISTRY, 1, OLD)), True, id="it is old"),
        pytest.param(TagStatus(stored=OLD), False, id="no agent ever got one"),
    ],
)
async def test_a_proxys_404_for_everything_is_a_failure_only_for_a_tag_that_it_has_answered(known, is_outage):
    node = Node(known, RefusedError(404), may_have_newer=AsyncMock(return_value=True)).is_down_already()
    node.outages.is_gone = AsyncMock(return_value=True)
    node.access.tag_missing = AsyncMock()
    assert isinstance(await node.pull(), InconclusiveError) == is_outage
