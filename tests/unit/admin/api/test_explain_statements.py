"""`explain` says what a pull would get, and reports the image's own latest pull."""

import asyncio
import time
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest

from mirror.commands.explain import explanation_lines
from mirror.core.errors import RefusedError
from mirror.core.oci import Tag
from mirror.core.registry_state import RegistryState
from mirror.p2p.cluster.tag_precedence import Origin
from mirror.pull.policy import Deleted, Policy, Refused, RegistryPolicy, Tags
from mirror.upstream.error_responses import LoginMissingError, OutageError
from tests.support.pull_history import REPOSITORY, History
from tests.unit.admin.api.explained_image import CONFIG, LAYER, MANIFEST, ROOT, World, plain_registries


async def explain(history, failure, *, shows=True, gone=False, recalled=False, is_open=True, **rules):
    async def shows_repository(*_):
        return shows

    async def is_gone(*_):
        return gone

    world = World()
    world.upstream.failure = failure
    world.index.known["v1"] = ROOT
    world.store.objects[ROOT] = MANIFEST
    world.policy = Policy({REPOSITORY.registry: RegistryPolicy(**rules)})
    fact = SimpleNamespace(origin=Origin.REGISTRY, at_ms=time.time() * 1000)
    known = SimpleNamespace(
        meaning=fact,
        is_only_at_other_mirrors=False,
        answer=fact,
        last=ROOT,
        recalled=False,
        is_withheld=False,
        fresh=lambda *_: ROOT,
    )
    explainer = replace(
        world.explainer,
        journal=history.journal,
        knowledge=SimpleNamespace(known=lambda *_: known),
        is_recalled=lambda _: recalled,
        is_open=lambda _: is_open,
        missing_grant=lambda *_: asyncio.sleep(0),
        copies=lambda _: 1,
        registries=plain_registries(
            condition=history.health,
            shows_repository=shows_repository,
            prober=SimpleNamespace(is_gone=is_gone),
        ),
    )
    return "\n".join(explanation_lines(asdict(await explainer.explain(REPOSITORY, Tag("v1")))))


@pytest.mark.parametrize(
    ("state", "failure", "options", "words"),
    [
        (RegistryState.UP, RefusedError(404), {"deleted": Deleted.KEEP}, "it is served"),
        (
            RegistryState.UP,
            RefusedError(404),
            {"deleted": Deleted.KEEP, "shows": False},
            "a pull without credentials fails",
        ),
        (RegistryState.UP, RefusedError(404), {"gone": True}, "the last known digest"),
        (RegistryState.UP, RefusedError(401), {}, "even with a revoked password"),
        (RegistryState.UP, None, {"tags": Tags.CLUSTER}, "reuses that answer"),
        (RegistryState.DOWN, OutageError("down"), {}, "a pull that needs this object fails"),
        (RegistryState.DOWN, OutageError("down"), {"tags": Tags.NEVER}, "does not get this digest"),
        (RegistryState.DOWN, OutageError("down"), {"is_open": False}, "only clients that the registry accepted"),
        (RegistryState.DOWN, OutageError("down"), {"recalled": True}, "this image is blocked"),
        (RegistryState.CUT_OFF, OutageError("down"), {}, "asks it directly"),
    ],
)
async def test_the_text_follows_the_rules_of_a_pull(state, failure, options, words):
    assert words in await explain(History(state), failure, **options)


async def test_the_rule_for_a_refusal_has_its_own_line_and_a_link_to_its_costs():
    _, meaning, rule, _, link, *_ = (await explain(History(RegistryState.UP), RefusedError(403))).splitlines()
    assert meaning.endswith("accepts the client's credentials)")
    assert rule.endswith(f'set refused = "keep" in [registries."{REPOSITORY.registry}"].')
    assert "docs/guides/outages.md#if-the-registry-refuses-everyone" in link


@pytest.mark.parametrize("refused", Refused)
async def test_a_cache_that_wants_a_login_gets_no_advice_on_the_rule_refused(refused):
    text = " ".join((await explain(History(RegistryState.UP), LoginMissingError(401), refused=refused)).split())
    assert "cache_auth_file" in text
    assert 'refused = "keep"' not in text


async def test_the_latest_pull_includes_neither_an_earlier_attempt_nor_another_image_with_the_same_layer():
    node = History(RegistryState.DOWN)
    node.tag("v1", image=ROOT)
    node.manifest(ROOT, CONFIG, LAYER)
    node.blob(CONFIG)
    node.blob(LAYER, 503)
    assert "The latest pull FAILED after 0.40 s" in await explain(node, OutageError("down"))
    node.now += 10
    node.tag("v1", image=ROOT)
    node.blob(LAYER)
    node.now += 10
    node.start("v2", CONFIG)
    node.blob(CONFIG, 503)
    text = await explain(node, OutageError("down"))
    assert "The latest pull took 0.20 s for 100 B" in text
    assert "left to the registry" not in text


async def explain_behind_a_cache(history, answers):
    """Return the explanation of a tag that is known as `ROOT`, and the references that the cache was asked for."""
    asked = []

    async def resolve(request):
        asked.append(request.reference)
        answer = answers[request.reference]
        if isinstance(answer, int):
            raise RefusedError(answer)
        return SimpleNamespace(digest=answer)

    world = World()
    world.index.known["v1"] = ROOT
    world.upstream.resolve = resolve
    registries = plain_registries(cache_check=SimpleNamespace(has_cache=lambda _: True), condition=history.health)
    explainer = replace(world.explainer, journal=history.journal, registries=registries)
    return await explainer.explain(REPOSITORY, Tag("v1")), asked


@pytest.mark.parametrize("answer", [ROOT, 401, 403])
async def test_a_cache_is_not_asked_for_a_tag_whose_last_known_image_may_exist(answer):
    explanation, asked = await explain_behind_a_cache(History(RegistryState.UP), {ROOT: answer})
    assert (explanation.digest, asked) == (str(ROOT), [ROOT])


async def test_a_cache_is_asked_for_a_tag_whose_last_known_image_is_gone():
    explanation, _ = await explain_behind_a_cache(History(RegistryState.UP), {ROOT: 404, Tag("v1"): CONFIG})
    assert (explanation.digest, explanation.meaning) == (str(CONFIG), "the registry resolved it just now")


@pytest.mark.parametrize("status", [403, 404, 412])
async def test_a_cache_is_asked_for_a_tag_whose_last_pull_was_refused(status):
    node = History(RegistryState.UP)
    node.tag("v1", status=status)
    explanation, asked = await explain_behind_a_cache(node, {ROOT: ROOT, Tag("v1"): status})
    assert asked == [Tag("v1")]
    assert str(status) in explanation.meaning
