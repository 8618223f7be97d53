"""The composition root: the only package that knows every class. It puts an agent together and runs it.

Start with `lifecycle`. Each module imports only those below it.

    lifecycle    start and stop, in order
    services     the listeners and tasks that the settings turn on
    jobs         the listeners for CI jobs
    listeners    the listeners for clients, peers and the live page
    status       the local API, metrics and health checks
    prefetch     the tasks that fetch images ahead of their pods
    sources      the path of a pull
    push         pushed images, on or off
    agent        the shared state: settings, store and cluster
    membership   the gossip node
"""

from typing import TYPE_CHECKING

from mirror.app.lifecycle import run_agent
from mirror.compat.released import names_of

__all__ = ["run_agent"]

if not TYPE_CHECKING:
    __getattr__ = names_of(__name__)
