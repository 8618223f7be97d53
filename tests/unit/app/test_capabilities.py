"""An agent announces the capabilities that the last release reads."""

from mirror.app.membership import gossip_config
from mirror.config.settings.settings import Settings


def test_the_last_release_learns_that_this_agent_takes_batched_questions():
    assert "batches" in gossip_config(Settings(name="n1", address="127.0.0.1"), (), None, "pin").attributes
