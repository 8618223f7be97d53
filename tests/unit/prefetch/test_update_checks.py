"""Which updates a node announces: only those whose image the runtime has accepted and the registry has confirmed."""

import asyncio
from types import SimpleNamespace

import pytest

from mirror.core.errors import NotFoundError, UnavailableError
from mirror.p2p.cluster.image_updates import Update
from mirror.p2p.cluster.keys import Use, content_key
from mirror.prefetch import update_checks as vetting
from mirror.prefetch.update_checks import UpdateChecker
from tests.simulation.rollout_day import image
from tests.unit.prefetch.shared_cluster import SharedCluster
from tests.waiting import until

OLD, BY_TAG, BY_DIGEST = image("app:1.0"), image("app:1.1"), image("app@", 2)


@pytest.fixture
async def node(monkeypatch):
    monkeypatch.setattr(vetting, "POLL_INTERVAL_S", 0.001)
    node = SimpleNamespace(member=SharedCluster().add("first"), announced=[], asked=[], refusal=None)

    async def check_exists(_repository, _reference, authorization):
        node.asked.append(authorization)
        if node.refusal:
            raise node.refusal

    node.vetting = UpdateChecker(node.member, SimpleNamespace(check_exists=check_exists))
    running = asyncio.create_task(node.vetting.run())
    yield node
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_a_pull_is_announced_only_when_the_runtime_has_stored_its_manifest(node):
    update = Update(OLD.digest, BY_TAG, confirmed=False)
    node.vetting.submit(update, None, announce=node.announced.append)
    await asyncio.sleep(0.05)
    assert not node.announced
    node.member.add(content_key(BY_TAG.digest))
    assert await until(lambda: node.announced) == [update]
    assert not node.asked, "the registry has resolved the tag"


async def test_an_image_that_a_verifier_rejects_is_never_announced(node, monkeypatch, caplog):
    monkeypatch.setattr(vetting, "CHECK_S_MAX", 0.01)
    with caplog.at_level("INFO"):
        for _ in range(3 * vetting.PENDING_MAX):
            node.vetting.submit(Update(OLD.digest, BY_TAG, confirmed=False), None, announce=node.announced.append)
        await until(lambda: caplog.text.count("starts no rollout") == vetting.PENDING_MAX)
    assert not node.announced


@pytest.mark.parametrize("confirmed", [False, True], ids=["pulled", "running"])
@pytest.mark.parametrize("refusal", [NotFoundError("404"), UnavailableError("it is away")])
async def test_a_digest_is_announced_only_if_the_registry_has_it_in_that_repository(node, confirmed, refusal):
    update = Update(OLD.digest, BY_DIGEST, confirmed)
    node.member.add(content_key(BY_DIGEST.digest))
    node.refusal = refusal
    node.vetting.submit(update, "Bearer of the pod", announce=node.announced.append)
    assert await until(lambda: node.asked) == ["Bearer of the pod"]
    assert not node.announced
    node.refusal = None
    node.vetting.submit(update, "Bearer of the pod", announce=node.announced.append)
    assert await until(lambda: node.announced) == [update]


async def test_a_private_digest_that_another_node_announced_needs_no_credentials_here(node):
    node.refusal = NotFoundError("401")
    node.vetting.accept(BY_DIGEST)
    elsewhere = Use(f"registry.test/other@{BY_DIGEST.digest}", BY_DIGEST.digest)
    for each in (elsewhere, BY_DIGEST):
        node.vetting.submit(Update(OLD.digest, each, confirmed=True), None, announce=node.announced.append)
    assert [each.new for each in await until(lambda: node.announced)] == [BY_DIGEST]
