"""A task that starts again catches up with what has changed while it was down."""

import asyncio
import json
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from gossip.state.index import Index
from mirror.app.lifecycle import at_most
from mirror.config.settings.settings import Settings
from mirror.p2p.cluster.images_in_use import PLATFORM
from mirror.p2p.cluster.keys import OUTAGE_GROUP, group_of
from mirror.p2p.cluster.outage_reports import publish_outages
from mirror.prefetch.cluster_wide import INTERRUPTED, Rollout, Rollouts
from mirror.prefetch.configured import follow_configuration
from mirror.prefetch.jobs import JobQueue
from mirror.prefetch.login_files import LoginFiles
from mirror.upstream.endpoints import Registries
from tests.support.restarts import PlantedError
from tests.support.shared_index import Member
from tests.support.simulated_time import run


def test_a_report_of_the_first_run_is_withdrawn():
    node = Member(Index(group_of))
    for has_failed in (True, False):
        run(at_most(60, publish_outages(node, dict, Mock(return_value=has_failed), lambda: True, lambda: True)))
        assert len(node.keys_in_group(OUTAGE_GROUP)) == has_failed


def test_an_image_that_is_no_longer_configured_loses_its_job():
    jobs = JobQueue(float)
    for images in (["a", "b"], ["b"]):
        run(at_most(60, follow_configuration(jobs, images.copy)))
        assert [each.image for each in jobs.all()] == images


def test_a_corrected_password_is_tried(tmp_path):
    file, retry = tmp_path / "auth.json", Mock()
    logins = LoginFiles(partial(Settings, registry_auth_file=file), Registries({}), lambda _: False)
    for retries, password in enumerate(["wrong", "corrected"]):
        file.write_text(json.dumps({"auths": {"a.test": {"username": "me", "password": password}}}))
        run(at_most(60, logins.watch(retry)))
        assert retry.call_count == retries


async def test_the_prefetches_of_a_failed_run_end_with_a_reason():
    rollouts, members = Rollouts(), [Mock(attributes={PLATFORM: ""})]
    for ask in (lambda *_: asyncio.Event().wait(), AsyncMock(side_effect=PlantedError)):
        rollouts.start(
            Rollout(
                Mock(ask=ask, me=members[0], members=list),
                ["a.test/app:1"],
                members,
                at_once=1,
                timeout_s=600,
                pushed=lambda _image: None,
            )
        )
    with pytest.raises(ExceptionGroup):
        await rollouts.run()
    assert [(each["ended"], each["nodes"][0]["reason"]) for each in rollouts.view()] == [(True, INTERRUPTED)] * 2
