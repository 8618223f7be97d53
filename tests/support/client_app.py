"""The client listener's app, for tests of that app alone."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

from mirror.p2p.peers.other_sources import NoFallback
from mirror.pull.oci_api.broken_responses import BrokenResponses
from mirror.pull.oci_api.endpoints import ClientCare, create_client_registry
from mirror.pull.oci_api.stalled_responses import StalledResponses


def client_registry(source, observer, *, itself="", greet=None, lag_s=0.0, stalled=None):
    """The app around one source. Broken responses send no client to the registry."""
    broken = BrokenResponses(NoFallback(), ())
    care = ClientCare(SimpleNamespace(lag_s=lambda: lag_s), broken, stalled or StalledResponses(AsyncMock(), ()))
    return create_client_registry(source, observer, (), lists=source, itself=itself, greet=greet, care=care)
