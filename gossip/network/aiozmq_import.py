"""Imports aiozmq, whose newest release names two parts of asyncio that are gone or deprecated.

Only aiozmq's event loop policy uses them, and the agent does not use that policy.
"""

import warnings
from asyncio import unix_events

_REMOVED = "SafeChildWatcher"

setattr(unix_events, _REMOVED, None)
try:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        from aiozmq import create_zmq_connection
finally:
    delattr(unix_events, _REMOVED)

__all__ = ["create_zmq_connection"]
