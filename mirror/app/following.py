"""Creates the parts of prefetching that the sources need, because they watch the pulls of pods."""

from typing import TYPE_CHECKING

from mirror.prefetch.following import RolloutFollower
from mirror.prefetch.public import PublicImages
from mirror.prefetch.update_checks import UpdateChecker

if TYPE_CHECKING:
    from mirror.app.agent import Agent
    from mirror.prefetch.jobs import JobQueue
    from mirror.upstream.source import Upstream


def create_following(agent: Agent, upstream: Upstream, wishes: JobQueue) -> RolloutFollower:
    """Create `RolloutFollower`. A job agent follows no repository, because it has no runtime to prefetch for."""
    public = public_images(agent, upstream)
    return RolloutFollower(
        agent.node,
        agent.cluster.uses,
        wishes,
        repositories=lambda: () if agent.settings.job_registries else agent.live.settings.prefetch_rollouts,
        public=public,
        count=lambda result: agent.metrics.rollout_guesses.labels(result).inc(),
        checker=UpdateChecker(agent.node, public),
    )


def public_images(agent: Agent, upstream: Upstream) -> PublicImages:
    """Create `PublicImages`, which checks whether an image can be pulled without credentials."""
    return PublicImages(upstream, agent.policy, lambda name: agent.live.registries.endpoints(name)[-1])
