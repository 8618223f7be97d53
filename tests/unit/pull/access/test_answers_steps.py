"""`Answers` alone: which grants and pulls follow from the registry's answers. Time is simulated."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from mirror.core.content.trace import RequestTrace
from mirror.core.errors import RefusedError
from mirror.core.oci import Digest
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.pull.access.answers import Answers
from mirror.pull.access.guesses import GUESSES_MAX
from mirror.pull.access.proof import Fact, Others, Proof, Scope
from mirror.pull.policy import Refused
from mirror.upstream.challenge import basic_header
from mirror.upstream.endpoints import Endpoint
from mirror.upstream.token_request import TokenRequest
from tests.unit.pull.access.one_node import ANN, APP, BLOB, CHALLENGE, MANIFEST, OneNode

pytestmark = pytest.mark.simulated_time

LOGIN = TokenRequest("https://auth.test/token", authorization=ANN)
FINDINGS = {"open": Proof(Fact.ALLOWED, Scope.OBJECT), "closed": Proof(Fact.DENIED), "unknown": Proof(Fact.NOTHING)}


def answers_of(node):
    return Answers(node, node.access.open, node.access.admissions, node.public, lambda _repository, _digest: True)


async def play(node, who, steps):
    """Return the images that were checked anonymously.

    "HEAD a", "GET a" and "blob a" are served to the client, and "refuse a" is not. A word of `FINDINGS` ends a check.
    """
    answers = answers_of(node)
    client = node.clients.of(node.by(who))
    names = {Digest.of(name.encode()): name for name in "abx"}
    checks = {}
    node.public.check_image = lambda request: checks.setdefault(names[request.digest], asyncio.Future())
    for verb, name in map(str.split, steps.split(", ")):
        digest = Digest.of(name.encode())
        request = node.by(who, BLOB if verb == "blob" else MANIFEST).by_digest(digest)
        if verb in FINDINGS:
            node.access.open.record(APP, [ANYBODY], digest, FINDINGS[verb], since=asyncio.get_running_loop().time())
            if name in checks:
                checks[name].set_result(None)
        elif verb == "refuse":
            await answers.refused(request, client, RefusedError(401), 0.0)
        else:
            answers.accepted(request, client, digest, is_download=verb == "GET")
        await asyncio.sleep(1)
    return "".join(checks)


@pytest.mark.parametrize(
    ("steps", "grant"),
    [
        ("HEAD a", True),
        ("HEAD a, open a", False),
        ("HEAD a, unknown a", True),
        ("HEAD a, HEAD b, open a", True),
        ("HEAD a, HEAD b, open a, open b", False),
        ("HEAD a, HEAD b, closed a, open b", True),
        ("HEAD a, closed b, HEAD b, open a", True),
        ("open a, HEAD a", None),
        ("open x, HEAD a", None),
        ("open x, HEAD a, closed a", True),
        ("open x, closed a, HEAD a", True),
        ("open x, HEAD a, refuse a, closed a", None),
    ],
)
async def test_a_password_has_no_grant_for_images_that_every_client_gets(steps, grant):
    node = OneNode("unknown")
    await play(node, "ann", steps)
    assert (node.last("ann"), await node.passes_unasked("ann")) == (grant, bool(grant))


@pytest.mark.parametrize(
    ("who", "steps", "checked"),
    [
        ("ann", "blob a", ""),
        ("ann", "open a, HEAD a", ""),
        ("ann", "closed a, HEAD a, HEAD b", ""),
        ("ann", "HEAD a, GET b", "a"),
        ("ann", "HEAD a, HEAD b", "ab"),
        ("token", "HEAD a, GET b", "a"),
        ("token", "closed a, HEAD a, HEAD b", "b"),
    ],
)
async def test_an_image_is_checked_anonymously_only_if_an_admission_rests_on_it(who, steps, checked):
    assert await play(OneNode("unknown"), who, steps) == checked


@pytest.mark.parametrize(
    ("who", "login", "headers"),
    [("ann", "a hash", ()), ("unchallenged", "a hash", ()), ("unchallenged", "", (("X-Key", "secret"),))],
)
async def test_a_yes_for_the_nodes_credentials_is_no_yes_for_a_password_or_for_all(who, login, headers):
    node = OneNode("unknown")
    node.add_headers(*headers)
    request = replace(node.by(who), trace=RequestTrace(agent_login=login))
    answers_of(node).accepted(request, node.clients.of(request), request.digest, is_download=False)
    assert node.grants.last(APP, node.access.open.credentials.without_password(APP, login))
    assert (node.last("ann"), node.last("anonymous")) == (None, None)
    node.public.served_to_login.assert_called_once_with(request, is_nodes=True)


@pytest.mark.parametrize(("refusal", "goes_on"), [(CHALLENGE, True), (RefusedError(403), False)])
async def test_a_first_challenge_ends_no_anonymous_pull(refusal, goes_on):
    node = OneNode()
    client = node.clients.of(MANIFEST)
    node.access.admissions.begin(APP, client)
    await answers_of(node).refused(MANIFEST, client, refusal, 0.0)
    assert await node.passes_unasked("unchallenged") == goes_on


@pytest.mark.parametrize(("guesses", "fact"), [(0, Fact.DELETED), (GUESSES_MAX, Fact.NOTHING)])
async def test_a_404_does_not_show_a_right_password_once_the_guesses_are_used_up(guesses, fact):
    node = OneNode()
    node.ask_hosts.return_value = Others.NONE
    for number in range(guesses):
        node.access.admissions.has_grant(APP, node.clients.of_login(APP.registry, basic_header("eve", str(number))))
    assert await answers_of(node).refused(node.by("ann"), node.ann, RefusedError(404), 0.0) is fact


@pytest.mark.parametrize("why", ["", "it has no grant", "it is suspended", "the rule keeps grants"])
async def test_a_refused_password_is_sent_again_only_if_that_could_suspend_it(why):
    node = OneNode(
        "unknown" if why == "it has no grant" else "private",
        **{"refused": Refused.KEEP} if why == "the rule keeps grants" else {},
    )
    if why == "it is suspended":
        node.grants.suspend(APP, node.ann.hashes)
    await answers_of(node).token_refused(replace(APP, name="blue/app"), node.ann, LOGIN, 401)
    assert node.tokens.pass_on.called == (not why)


async def test_a_forbidden_anonymous_login_causes_no_further_request():
    node = OneNode("public")
    await answers_of(node).token_refused(APP, node.clients.of_login(APP.registry, None), LOGIN.anonymous(), 403)
    assert not node.tokens.pass_on.called


@pytest.mark.parametrize(("user_agent", "sent"), [("containerd/2.1", "containerd/2.1"), (None, "")])
async def test_a_ban_is_checked_with_the_user_agent_that_was_forbidden(user_agent, sent):
    node = OneNode()
    node.route = lambda _request: [Endpoint("https://corp.test")]
    node.greet_at = AsyncMock(return_value=403)
    await answers_of(node).token_refused(APP, node.ann, replace(LOGIN, user_agent=user_agent), 403)
    assert (node.greet_at.call_args.args[1].user_agent, node.last("ann")) == (sent, True)
