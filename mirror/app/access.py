"""Creates the parts that decide who may pull (`mirror.pull.access`)."""

import random
from functools import partial
from typing import TYPE_CHECKING

from mirror.app.agent import last_known_digest
from mirror.prefetch.credential_provider import CredentialProvider
from mirror.prefetch.credentials import examples
from mirror.prefetch.job_logins import JobLogins
from mirror.pull.access.anonymous import AnonymousRequests
from mirror.pull.access.node_credentials import NodeCredentials
from mirror.pull.access.open_here import OpenHere
from mirror.pull.access.public import PublicRepositories
from mirror.pull.access.stored import StoredRepositories

if TYPE_CHECKING:
    from contextlib import AsyncExitStack

    from mirror.app.agent import Agent
    from mirror.prefetch.cover.listed import ListedImages
    from mirror.pull.access.open_repositories import OpenRepositories
    from mirror.pull.outages.detection import Outages
    from mirror.upstream.source import Upstream


def create_checks(
    stack: AsyncExitStack,
    agent: Agent,
    upstream: Upstream,
    outages: Outages,
    everywhere: OpenRepositories,
    *,
    listed: ListedImages,
) -> tuple[OpenHere, PublicRepositories, StoredRepositories]:
    """Create what is open on this node, and the two checks that find that out. `stack` closes them."""
    provider = create_job_logins(agent, upstream) if agent.settings.prefetch_provider else None
    credentials = NodeCredentials(agent.grants, agent.live.registries, upstream.logins, provider)
    stack.push_async_callback(credentials.aclose)
    credentials.learn_users(examples(agent.settings.prefetch_provider_images))
    open_here = OpenHere(everywhere, credentials)
    rng = random.Random()  # noqa: S311 (spreads load)
    last_digest = partial(last_known_digest, agent)
    public = PublicRepositories(
        agent.node,
        AnonymousRequests(upstream, open_here, outages.probes.fetch_token),
        agent.links,
        open_here,
        rng,
        health=upstream.condition,
        last_digest=last_digest,
    )
    stack.push_async_callback(public.aclose)
    stored = StoredRepositories(
        upstream, agent.links, open_here, public, rng, workload_images=lambda: listed.images, last_digest=last_digest
    )
    return open_here, public, stored


def create_job_logins(agent: Agent, upstream: Upstream) -> JobLogins:
    """Create `JobLogins`, with the credential provider if there is one."""
    command = agent.settings.prefetch_provider
    provider = CredentialProvider(command, agent.settings.prefetch_provider_images) if command else None
    return JobLogins(upstream, agent.live.registries, provider)
