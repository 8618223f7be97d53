"""`Access` alone: whom it admits without the registry, and what it records of each answer. Time is simulated."""

import asyncio
from contextlib import nullcontext, suppress
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.content.trace import RequestTrace
from mirror.core.errors import NotFoundError, OverQuotaError, RefusedError, SourceError
from mirror.core.oci import Tag
from mirror.core.registry_state import RegistryState
from mirror.p2p.cluster.grant_clients import ANY_IDENTITY, ANYBODY, for_image
from mirror.pull.access.admissions import PULL_S, SAME_OUTAGE_S
from mirror.pull.access.answers import FRESH_TOKEN_S
from mirror.pull.access.check import FOREIGN_S
from mirror.pull.access.clients import OWN_REALM, Shown
from mirror.pull.access.guesses import GUESSES_MAX
from mirror.pull.access.proof import Others
from mirror.pull.access.provenance import Provenance
from mirror.pull.admission import Admission
from mirror.pull.outages.detection import as_unanswered
from mirror.pull.outages.waiting import loop_time
from mirror.pull.policy import OtherRuntime, Policy, Refused, Unreachable
from mirror.upstream.challenge import STAND_IN_USER, Challenge, basic_header
from mirror.upstream.error_responses import InconclusiveError, LoginMissingError
from mirror.upstream.prefetch_logins import USERNAME
from mirror.upstream.token_request import TokenRequest
from tests.support.teams import Identity
from tests.unit.pull.access.one_node import ANN, APP, BLOB, CHALLENGE, DATA, DOWN, MANIFEST, OneNode
from tests.unit.pull.outages.certificate_errors import caused_by

pytestmark = pytest.mark.simulated_time

TAG = replace(MANIFEST, reference=Tag("v1"))
KEEP = {"refused": Refused.KEEP}
PODMAN = replace(MANIFEST, all_or_nothing=True)
AS_BLOB = BLOB.by_digest(MANIFEST.digest)
DENIED = RefusedError(403)
MISSING = RefusedError(404)


def called(mock):
    return [name for name, _, _ in mock.mock_calls]


def use_up_guesses(node, header=lambda number: basic_header("eve", str(number))):
    for number in range(GUESSES_MAX):
        request = replace(MANIFEST, authorization=header(number))
        node.access.admit_unasked(request)
        node.access.admissions.is_in_outage(APP, node.clients.of(request))


# Who is asked.


@pytest.mark.parametrize(
    ("state", "who", "request_", "calls", "asks"),
    [
        ("private", "agent", MANIFEST, ["copies"], 0),
        ("private", "agent", BLOB, [], 0),
        ("pushed", "stranger", MANIFEST, [], 0),
        ("public", "stranger", MANIFEST, ["check_pull"], 0),
        ("private", "ann", BLOB, [], 1),
    ],
)
async def test_only_a_client_of_a_private_repository_needs_the_registry(state, who, request_, calls, asks):
    node = OneNode(state)
    assert await node.admit(who, request_) is True
    assert (called(node.public), len(node.asked)) == (calls, asks)


async def test_a_repository_that_its_check_finds_private_admits_nobody_unasked():
    node = OneNode("public", DENIED)
    node.public.check_pull.side_effect = lambda *_, **__: node.grants.refuse(APP, [ANYBODY])
    assert await node.admit("stranger") is DENIED


@pytest.mark.parametrize(
    ("state", "is_proven", "is_admitted"), [("pushed", False, True), ("private", True, True), ("public", False, False)]
)
async def test_the_ports_without_a_check_serve_only_pushed_or_proven_objects(state, is_proven, is_admitted):
    with nullcontext() if is_admitted else pytest.raises(NotFoundError):
        OneNode(state).access.admit_open(replace(BLOB, confirmed_public=is_proven))


@pytest.mark.parametrize(
    ("request_", "is_download", "data"), [(MANIFEST, True, DATA), (MANIFEST, False, None), (BLOB, True, None)]
)
async def test_only_the_download_of_a_manifest_is_repeated_as_a_download(request_, is_download, data):
    node = OneNode()
    assert (await node.access.admit(node.by("ann", request_), is_download=is_download)).answer.data == data


@pytest.mark.parametrize(("state", "asks"), [("unknown", 1), ("private", 2)])
async def test_equal_requests_for_a_blob_share_one_proof_unless_it_may_decide_an_outage(state, asks):
    node = OneNode(state)
    await asyncio.gather(node.admit("ann", BLOB), node.admit("ann", BLOB))
    assert len(node.asked) == asks


@pytest.mark.parametrize(
    ("who", "first", "passes"),
    [("stranger", MANIFEST, True), ("token", MANIFEST, True), ("ann", BLOB, True), ("stranger", BLOB, False)],
)
async def test_a_manifest_admits_to_the_blobs_of_its_pull_and_a_blob_only_with_a_grant(who, first, passes):
    node = OneNode()
    await node.admit(who, first)
    assert await node.passes_unasked(who) == passes
    assert not await node.passes_unasked(who, MANIFEST, is_download=True)


@pytest.mark.parametrize(
    ("who", "refusal", "then", "request_", "is_download", "asks"),
    [
        ("unchallenged", CHALLENGE, "unchallenged", BLOB, False, 1),
        ("unchallenged", CHALLENGE, "unchallenged", MANIFEST, True, 1),
        ("unchallenged", CHALLENGE, "unchallenged", MANIFEST, False, 2),
        ("unchallenged", CHALLENGE, "stranger", BLOB, False, 2),
        ("unchallenged", DENIED, "unchallenged", BLOB, False, 2),
        ("stranger", CHALLENGE, "unchallenged", BLOB, False, 2),
    ],
)
async def test_a_first_challenge_is_repeated_for_the_downloads_of_a_pull(
    who, refusal, then, request_, is_download, asks
):
    node = OneNode("unknown", refusal)
    await node.admit(who)
    assert (await node.admit(then, request_, is_download=is_download)).status == refusal.status
    assert len(node.asked) == asks


@pytest.mark.parametrize(
    ("state", "who", "may_share", "is_guarded", "is_admitted"),
    [
        ("public", "stranger", True, False, True),
        ("unknown", "unchallenged", True, True, False),
        ("unknown", "stranger", False, True, False),
        ("private", "unchallenged", False, True, False),
        ("private", "ann", False, True, True),
        ("private", "agent", False, False, True),
    ],
)
async def test_sharing_a_tag_lookup_depends_on_the_repository_and_the_client(
    state, who, may_share, is_guarded, is_admitted
):
    node = OneNode(state)
    request = node.by(who, TAG)
    found = node.access.may_share_lookup(request), node.access.guards(request), bool(node.access.admit_unasked(request))
    assert found == (may_share, is_guarded, is_admitted)


@pytest.mark.parametrize(("who", "asks"), [("unchallenged", 1), ("ann", 0)])
async def test_a_challenge_is_no_longer_repeated_once_a_client_needs_no_login(who, asks):
    node = OneNode(error=CHALLENGE)
    await node.admit("unchallenged")
    node.error = None
    await node.admit(who)
    node.asked.clear()
    await node.admit("unchallenged", BLOB)
    assert len(node.asked) == asks


async def test_the_challenge_of_a_public_repository_is_not_repeated():
    node = OneNode("public", CHALLENGE)
    await refuse(node, TAG, "tag")
    node.grants.refuse(APP, [ANYBODY])
    node.error = DENIED
    assert await node.admit("unchallenged", BLOB) is DENIED


@pytest.mark.parametrize(
    ("request_", "is_download", "waits"), [(MANIFEST, True, True), (MANIFEST, False, False), (BLOB, True, False)]
)
async def test_only_the_download_of_a_manifest_waits_for_the_first_check(request_, is_download, waits):
    node = OneNode("unknown")
    node.public.await_first_answer = AsyncMock()
    await node.admit("ann", request_, is_download=is_download)
    assert node.public.await_first_answer.called == waits


# Digests that the cluster holds only under other names.


@pytest.mark.parametrize(
    ("request_", "is_download", "known", "passes"),
    [
        (MANIFEST, False, "", False),
        (MANIFEST, False, "not held", True),
        (MANIFEST, False, "confirmed", True),
        (MANIFEST, True, "", True),
        (PODMAN, True, "", False),
        (BLOB, False, "", True),
    ],
)
async def test_only_the_registry_begins_the_pull_of_a_foreign_digest(request_, is_download, known, passes):
    node = OneNode("public")
    node.is_linked = False
    node.is_held = known != "not held"
    node.public.check_pull.return_value = known == "confirmed"
    assert await node.passes_unasked("token", request_, is_download=is_download) == passes


@pytest.mark.parametrize(
    ("after_s", "is_download", "passes"), [(0, False, False), (0, True, True), (FOREIGN_S + 1, False, True)]
)
async def test_a_foreign_manifest_does_not_begin_its_pull_as_a_blob(after_s, is_download, passes):
    node = OneNode("public", MISSING)
    node.is_linked = False
    await node.admit("token")
    await asyncio.sleep(after_s)
    assert await node.passes_unasked("token", AS_BLOB, is_download=is_download) == passes


@pytest.mark.parametrize(("error", "rules"), [(DOWN, {}), (DENIED, KEEP)])
async def test_no_grant_begins_the_pull_of_a_foreign_digest(error, rules):
    node = OneNode(error=error, **rules)
    node.is_linked = False
    assert await node.admit("ann") is error


# What an accepted request records.


@pytest.mark.parametrize(
    ("state", "who", "request_", "anybody", "own", "checks"),
    [
        ("unknown", "unchallenged", TAG, True, True, []),
        ("unknown", "anonymous", TAG, True, True, []),
        ("unknown", "stand-in", TAG, True, None, []),
        ("unknown", "ann", TAG, None, True, ["served_to_login"]),
        ("unknown", "token", TAG, None, None, ["served_to_login"]),
        ("unknown", "ann", replace(TAG, all_or_nothing=True), None, None, ["served_to_login"]),
        ("public", "ann", TAG, True, None, ["served_to_login"]),
        ("pushed", "ann", TAG, None, None, []),
        ("unknown", "unchallenged", BLOB, None, None, []),
        ("unknown", "ann", BLOB, None, None, []),
    ],
)
async def test_only_a_manifest_gives_a_grant_and_only_to_the_client_that_the_registry_saw(
    state, who, request_, anybody, own, checks
):
    node = OneNode(state)
    await node.access.resolve(node.by(who, request_))
    assert (node.last("anonymous"), node.last(who), called(node.public)) == (anybody, own, checks)


async def test_the_agents_own_request_can_show_that_a_repository_is_public_but_admits_no_client():
    node = OneNode("unknown")
    await node.access.resolve(replace(node.by("agent", TAG), authorization=ANN))
    assert (node.last("ann"), await node.passes_unasked("ann")) == (None, False)


async def test_a_pull_from_a_public_repository_admits_to_nothing_once_that_is_private():
    node = OneNode("public")
    await node.access.resolve(node.by("token", TAG))
    node.grants.refuse(APP, [ANYBODY])
    assert not await node.passes_unasked("token")


@pytest.mark.parametrize(("request_", "state"), [(MANIFEST, RegistryState.UP), (BLOB, RegistryState.DOWN)])
async def test_only_a_manifest_ends_an_outage(request_, state):
    node = OneNode()
    node.outages.condition.report(APP.registry, RegistryState.DOWN)
    await node.admit("ann", request_)
    assert node.outages.condition.status(APP.registry).state is state


@pytest.mark.parametrize(
    ("state", "who", "request_", "checks"),
    [
        ("public", "token", MANIFEST, ["check_if_new"]),
        ("public", "token", BLOB, []),
        ("public", "unchallenged", MANIFEST, []),
        ("private", "ann", MANIFEST, []),
        ("pushed", "ann", MANIFEST, []),
    ],
)
async def test_a_public_manifest_that_a_login_has_downloaded_may_need_a_check(state, who, request_, checks):
    node = OneNode(state)
    node.access.download_served(node.by(who, request_), is_download=True)
    assert called(node.public) == checks


@pytest.mark.parametrize(("state", "checks"), [("public", ["check_if_new"]), ("private", [])])
async def test_a_manifest_that_the_nodes_header_has_got_needs_a_check_only_if_all_nodes_serve_it(state, checks):
    node = OneNode(state)
    node.grants.allow(APP, node.add_headers(("X-Key", "secret")), loop_time())
    node.access.download_served(MANIFEST, is_download=True)
    assert called(node.public) == checks


async def test_the_agents_own_downloads_cause_no_check():
    node = OneNode("public")
    node.access.download_refused(node.by("agent"), DENIED)
    assert not called(node.public)


@pytest.mark.parametrize(
    ("request_", "is_download", "begins"), [(MANIFEST, False, True), (MANIFEST, True, False), (PODMAN, False, False)]
)
async def test_only_containerds_head_spares_the_following_manifests_a_check(request_, is_download, begins):
    node = OneNode("unknown")
    await node.admit("anonymous", request_, is_download=is_download)
    assert node.public.pull_begins.called == begins


async def test_a_resolved_tag_spares_the_manifests_of_its_pull_a_check():
    node = OneNode("public")
    node.access.tag_resolved(TAG)
    node.public.pull_begins.assert_called_with(TAG)


# What a refusal records.


async def refuse(node, request, how):
    with suppress(SourceError):
        await (node.access.resolve(request) if how == "tag" else node.access.admit(request, is_download=False))


@pytest.mark.parametrize("how", ["tag", "digest"])
@pytest.mark.parametrize(
    ("who", "request_", "refusal", "others", "stays"),
    [
        pytest.param("ann", MANIFEST, RefusedError(401), Others.SERVED, False, id="the password is refused"),
        pytest.param("ann", MANIFEST, DENIED, Others.REFUSED, False, id="the repository is closed"),
        pytest.param("ann", MANIFEST, DENIED, Others.SERVED, True, id="one image is blocked"),
        pytest.param("ann", MANIFEST, RefusedError(400), Others.REFUSED, True, id="the request is bad"),
        pytest.param("ann", MANIFEST, LoginMissingError(401), Others.REFUSED, True, id="a cache lacks a login"),
        pytest.param("ann", BLOB, RefusedError(401), Others.REFUSED, True, id="a blob is refused"),
        pytest.param("stand-in", MANIFEST, RefusedError(401), Others.REFUSED, True, id="the registry saw no password"),
    ],
)
async def test_a_grant_ends_only_if_the_registry_refuses_its_password(how, who, request_, refusal, others, stays):
    node = OneNode(error=refusal)
    node.ask_hosts.return_value = others
    await refuse(node, node.by(who, request_), how)
    assert node.last("ann") == stays


@pytest.mark.parametrize(("age_s", "stays"), [(FRESH_TOKEN_S - 1, False), (FRESH_TOKEN_S + 1, True)])
async def test_the_refusal_of_an_old_token_does_not_count_against_its_password(age_s, stays):
    node = OneNode(error=CHALLENGE)
    node.clients.issued(APP.registry, "anns", node.clients.of_login(APP.registry, ANN))
    await asyncio.sleep(age_s)
    await refuse(node, replace(TAG, authorization="Bearer anns"), "tag")
    assert node.last("ann") == stays


@pytest.mark.parametrize(
    ("state", "who", "request_", "refusal"),
    [
        ("private", "stranger", TAG, DENIED),
        ("private", "ann", BLOB, DENIED),
        ("private", "ann", TAG, RefusedError(400)),
        ("turned public", "ann", TAG, DENIED),
    ],
)
async def test_a_refusal_causes_no_further_request_unless_it_could_end_a_grant(state, who, request_, refusal):
    node = OneNode(error=refusal)
    if state == "turned public":
        node.grants.allow(APP, [ANYBODY], loop_time() + 1)
    await refuse(node, node.by(who, request_), "tag")
    assert not node.ask_hosts.called


@pytest.mark.parametrize(("rules", "goes_on"), [({}, False), (KEEP, True)])
@pytest.mark.parametrize("who", ["ann", "token"])
async def test_a_refusal_ends_the_clients_running_pull_unless_the_rule_keeps_it(who, rules, goes_on):
    node = OneNode(**rules)
    await node.admit(who)
    await node.access.answers.token_refused(APP, node.clients.of(node.by(who)), TokenRequest("https://auth.test"), 403)
    assert await node.passes_unasked(who) == goes_on


async def test_only_the_refusal_of_a_password_is_published():
    node = OneNode("unknown")
    await node.access.answers.token_refused(
        APP, node.clients.of_login(APP.registry, None), TokenRequest("https://auth.test"), 403
    )
    assert node.last("anonymous") is None


async def test_a_refusal_on_another_node_ends_a_running_pull():
    node = OneNode()
    await node.admit("ann")
    node.grants.refuse(APP, node.clients.of_login(APP.registry, ANN).hashes)
    assert not await node.passes_unasked("ann")


@pytest.mark.parametrize(
    ("state", "who", "checks"), [("public", "token", ["refused"]), ("public", "agent", []), ("pushed", "token", [])]
)
async def test_the_checks_hear_of_a_refusal_unless_nothing_is_checked(state, who, checks):
    node = OneNode(state, DENIED)
    await refuse(node, node.by(who, TAG), "tag")
    assert called(node.public) == checks


@pytest.mark.parametrize(
    ("state", "request_", "checks"),
    [("public", MANIFEST, ["refused"]), ("pushed", MANIFEST, []), ("private", MANIFEST, [])],
)
async def test_a_refused_download_counts_only_for_a_public_manifest(state, request_, checks):
    node = OneNode(state)
    node.access.download_refused(node.by("ann", request_), DENIED)
    assert called(node.public) == checks
    assert node.last("ann") is not False


# Deleted images.


@pytest.mark.parametrize(
    ("who", "others", "is_admitted", "grant"),
    [
        ("ann", Others.SERVED, True, True),
        ("ann", Others.UNANSWERED, False, True),
        ("ann", Others.REFUSED, False, False),
    ],
)
async def test_a_deleted_image_stays_available_to_a_client_that_sees_the_repository(who, others, is_admitted, grant):
    node = OneNode(error=MISSING)
    node.ask_hosts.return_value = others
    assert await node.admit(who) is (True if is_admitted else MISSING)
    assert (node.last(who), await node.passes_unasked(who)) == (grant, is_admitted)


@pytest.mark.parametrize(
    ("request_", "refusal", "is_held"), [(BLOB, MISSING, True), (MANIFEST, MISSING, False), (MANIFEST, DENIED, True)]
)
async def test_no_other_refusal_is_taken_for_a_deleted_image_or_a_stopped_registry(request_, refusal, is_held):
    node = OneNode(error=refusal)
    node.outages.is_gone = AsyncMock(return_value=True)
    node.is_held = is_held
    node.ask_hosts.return_value = Others.SERVED
    assert await node.admit("stranger", request_) is refusal


async def test_the_404_of_a_proxy_without_its_registry_admits_nobody():
    node = OneNode("unknown", MISSING)
    node.ask_hosts.return_value = Others.SERVED
    node.outages.is_gone = AsyncMock(return_value=True)
    assert isinstance(await node.admit("stranger"), InconclusiveError)


@pytest.mark.parametrize(("who", "is_public", "asks"), [("ann", False, 1), ("ann", True, 0), ("stranger", False, 0)])
async def test_a_missing_tag_is_asked_for_by_digest_only_if_that_could_end_a_grant(who, is_public, asks):
    node = OneNode(error=MISSING)
    if is_public:
        node.grants.allow(APP, [ANYBODY], loop_time() + 1)
    await node.access.tag_missing(node.by(who, TAG), MANIFEST.digest)
    assert (len(node.asked), node.last("ann")) == (asks, not asks)


# Outages.


@pytest.mark.parametrize("why", ["nothing", "not held", "grant", "public", "nodes", "rule", "job", "running pull"])
async def test_a_request_waits_for_an_outage_only_if_someone_could_be_admitted(why):
    states = {"grant": "private", "not held": "private", "public": "public"}
    node = OneNode(states.get(why, "unknown"), **{"unreachable": Unreachable.OPEN} if why == "rule" else {})
    node.is_held = why != "not held"
    node.is_job = why == "job"
    if why == "nodes":
        node.access.open.credentials.provider = Identity(None)
        node.grants.allow(APP, [ANY_IDENTITY], loop_time())
    if why == "running pull":
        await node.admit("token")
    assert node.access.may_cover(node.by("token")) == (why != "nothing")
    node.error = DOWN
    node.asked.clear()
    assert (await node.admit("token") is True) == (why not in {"nothing", "not held", "grant"})
    assert (len(node.asked) > 1) == (why not in {"nothing", "not held", "public"})


async def test_only_the_first_of_the_repeated_requests_counts_for_the_pull():
    node = OneNode(error=DOWN)
    assert await node.admit("ann") is True
    assert [each.trace is MANIFEST.trace for each in node.asked[:2]] == [True, False]
    assert isinstance(node.asked[1].trace, RequestTrace)


async def test_a_slow_registry_admits_nobody():
    node = OneNode(error=caused_by(TimeoutError()))
    assert await node.admit("ann") is node.error


async def test_a_tenant_cannot_open_a_repository_by_using_up_its_rate_limit():
    node = OneNode("unknown", OverQuotaError("429", 60), unreachable=Unreachable.OPEN)
    assert await node.admit("stranger") is node.error


async def test_a_running_pull_outlasts_the_registry_only_for_a_token_whose_owner_is_unknown():
    node = OneNode()
    await node.admit("stranger", replace(MANIFEST, all_or_nothing=True))
    node.error = DOWN
    assert await node.admit("stranger") is DOWN


@pytest.mark.parametrize(
    ("who", "after_s", "request_", "is_download", "passes"),
    [
        ("ann", 0, MANIFEST, True, True),
        ("ann", 0, MANIFEST, False, False),
        ("ann", SAME_OUTAGE_S + 1, MANIFEST, True, False),
        ("ann", SAME_OUTAGE_S + 1, BLOB, False, True),
        ("ann", PULL_S + 1, BLOB, False, False),
        ("stand-in", PULL_S + 1, BLOB, False, True),
    ],
)
async def test_how_long_a_pull_that_a_grant_has_admitted_goes_on(who, after_s, request_, is_download, passes):
    node = OneNode(error=DOWN)
    await node.admit("ann")
    await asyncio.sleep(after_s)
    assert await node.passes_unasked(who, request_, is_download=is_download) == passes


async def test_the_open_image_of_a_mixed_repository_waits_for_an_outage_once():
    node = OneNode("unknown", DOWN)
    node.grants.allow(APP, for_image([ANYBODY], MANIFEST.digest), loop_time())
    assert node.access.has_cover(APP)
    assert await node.admit("anonymous") is True
    assert await node.passes_unasked("anonymous", MANIFEST, is_download=True)
    assert not await node.passes_unasked("anonymous", MANIFEST)
    assert not await node.passes_unasked("anonymous", BLOB)


async def test_a_stand_in_alone_admits_to_nothing():
    assert not await OneNode().passes_unasked("stand-in")


async def test_manifests_are_checked_again_as_soon_as_the_registry_is_back():
    node = OneNode(error=DOWN)
    await node.admit("ann")
    node.error = None
    await node.admit("ann")
    assert not await node.passes_unasked("ann", MANIFEST, is_download=True)


async def test_a_pull_waits_once_although_it_shows_its_password_only_after_the_agents_challenge():
    node = OneNode(error=DOWN)
    realm = Challenge.find((await node.admit("unchallenged")).headers).realm
    assert realm.startswith(OWN_REALM)
    node.asked.clear()
    header = node.clients.stand_in(APP, node.clients.of_login(APP.registry, ANN), node.clients.inherited(APP, realm))
    await node.access.admit(replace(MANIFEST, authorization=header), is_download=False)
    assert (await node.admit("unchallenged", BLOB)).has_challenge
    assert not node.asked


@pytest.mark.parametrize(
    ("state", "who", "outcome"),
    [
        ("private", "ann", None),
        ("private", "agent", None),
        ("public", "stranger", None),
        ("private", "stranger", DOWN),
        ("private", "anonymous", DOWN),
        ("unknown", "unchallenged", DOWN),
    ],
)
@pytest.mark.parametrize("what", ["tag", "list"])
async def test_tags_and_lists_follow_the_same_grants(state, who, outcome, what):
    node = OneNode(state)
    with pytest.raises(type(DOWN)) if outcome else nullcontext():
        if what == "tag":
            await node.access.admit_as_before(node.by(who), as_unanswered("down", kept=True), DOWN)
        else:
            await node.access.admit_to_list(node.by(who, TAG), DOWN)


@pytest.mark.parametrize(
    ("who", "refusal", "rules", "is_admitted"),
    [
        ("ann", CHALLENGE, KEEP, True),
        ("unchallenged", DENIED, KEEP, True),
        ("unchallenged", CHALLENGE, KEEP, False),
        ("ann", RefusedError(400), KEEP, False),
        ("ann", LoginMissingError(401), KEEP, False),
        ("ann", DENIED, {}, False),
    ],
)
async def test_with_keep_a_refusal_of_the_clients_last_attempt_counts_as_an_outage(who, refusal, rules, is_admitted):
    node = OneNode(error=refusal, **rules)
    node.access.open.credentials.provider = Identity(None)
    node.grants.allow(APP, [ANY_IDENTITY], loop_time())
    assert await node.admit(who) is (True if is_admitted else refusal)


@pytest.mark.parametrize(("rules", "is_admitted"), [(KEEP, True), ({}, False)])
@pytest.mark.parametrize("state", ["private", "public"])
async def test_only_keep_takes_back_a_refusal_from_before_the_rule(state, rules, is_admitted):
    node = OneNode(state, **rules)
    node.grants.refuse(APP, node.clients.of_login(APP.registry, ANN if state == "private" else None).hashes)
    with nullcontext() if is_admitted else pytest.raises(type(DOWN)):
        await node.access.admit_to_list(node.by("ann", TAG), DOWN)


# Guesses.


@pytest.mark.parametrize("tried", ["wrong passwords", "right passwords", "tokens", "passwords before any grant"])
async def test_only_wrong_passwords_use_up_the_guesses(tried):
    node = OneNode("unknown" if tried == "passwords before any grant" else "private")
    if tried == "right passwords":
        for number in range(GUESSES_MAX):
            node.grants.allow(
                APP, node.clients.of_login(APP.registry, basic_header("eve", str(number))).hashes, loop_time()
            )
    use_up_guesses(node, *[lambda number: f"Bearer {number}"] if tried == "tokens" else [])
    node.grants.allow(APP, node.clients.of_login(APP.registry, ANN).hashes, loop_time())
    assert bool(node.access.admit_unasked(node.by("ann"))) == (tried != "wrong passwords")


# Recognizing clients.


@pytest.mark.parametrize(
    ("header", "own_key", "shown"),
    [
        (None, "a guess", Shown.UNCHALLENGED),
        (ANN, "", Shown.PASSWORD),
        ("Bearer unknown", "", Shown.TOKEN),
        (basic_header(USERNAME, "a ticket"), "", Shown.TOKEN),
        (basic_header(STAND_IN_USER, "forged"), "", Shown.TOKEN),
    ],
)
async def test_only_a_real_password_counts_as_one(header, own_key, shown):
    assert OneNode().clients.of(replace(MANIFEST, authorization=header, own_key=own_key)).shown is shown


@pytest.mark.parametrize(("second", "shown"), [(ANN, Shown.PASSWORD), (None, Shown.ANONYMOUS)])
async def test_a_token_that_two_clients_got_stands_for_the_latest(second, shown):
    clients = OneNode().clients
    for login in (ANN, second):
        clients.issued(APP.registry, "same", clients.of_login(APP.registry, login))
    assert clients.of(replace(MANIFEST, authorization="Bearer same")).shown is shown


# The steps around the check.


async def test_an_object_is_served_under_a_name_that_another_node_links_and_is_closed_under_any_other():
    body = AsyncMock()
    store = Mock(open=AsyncMock(return_value=Mock(body=body)))
    links = Mock(here=lambda _: (), read_again=AsyncMock(return_value=()), has=lambda name, _: name == APP)
    provenance = Provenance(store, links, OneNode().access.open)
    await provenance.open(BLOB)
    body.aclose.assert_not_awaited()
    with pytest.raises(NotFoundError):
        await provenance.open(replace(BLOB, repository=replace(APP, name="blue/app")))
    body.aclose.assert_awaited()


@pytest.mark.parametrize(("error", "check"), [(DENIED, "refused"), (None, "check_if_new")])
async def test_the_end_of_a_public_pull_by_tag_reaches_the_check_of_its_repository(error, check):
    node = OneNode("public")
    tags = Mock(resolve=AsyncMock(return_value=Mock(digest=MANIFEST.digest)))
    admission = Admission(Mock(open=AsyncMock(side_effect=error)), Mock(), tags, node.access, Policy)
    with suppress(RefusedError):
        await admission.open(node.by("token", TAG))
    assert called(node.public) == ["pull_begins", "check_pull", check]


@pytest.mark.parametrize(("user_agent", "is_served"), [("containerd/2.1", True), ("docker/29.1", False)])
async def test_a_second_runtime_with_other_hosts_is_left_to_them(user_agent, is_served):
    policy = Policy(other_runtime=OtherRuntime(("docker/",), differs_by_default=True))
    admission = Admission(AsyncMock(), Mock(), Mock(), OneNode("pushed").access, lambda: policy)
    with nullcontext() if is_served else pytest.raises(NotFoundError, match="different hosts"):
        await admission.resolve(replace(MANIFEST, user_agent=user_agent))
