"""The live page's feed: server-sent events with what has changed, checked once a second.

    event: status      every second
    event: members     at the start, and when a member joins, leaves, or changes its state or number of keys
    event: transfers   at the start, while transfers make progress, and once when the last has ended
    event: pulls       the latest ones at the start, even if there are none, then those that have ended since
    event: image-pulls at the start, and when a pull begins, makes progress or fails

Each event's data is the JSON of the view of that name (`mirror.admin.api.views`). The format is specified in
"Server-sent events" in the HTML standard.
"""

import asyncio
from typing import TYPE_CHECKING, Final

import orjson
from starlette.responses import Response, StreamingResponse

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from starlette.requests import Request

    from mirror.admin.api.views import Views

POLL_INTERVAL_S: Final = 1.0
"""The interval at which the views are checked for changes."""
LISTENERS_MAX: Final = 16
"""The maximum number of subscribers. With 1,000 members, each takes about a millisecond of CPU time per second."""


class EventStream:
    """Streams changes to subscribers until `stopping` reports that the agent is shutting down."""

    def __init__(self, views: Views, stopping: Callable[[], bool]) -> None:
        self._views = views
        self._stopping = stopping
        self._listeners = 0

    async def listen(self, _: Request) -> Response:
        """Handle a request for the event stream. Responds with 503 if there are too many subscribers."""
        if self._listeners >= LISTENERS_MAX:
            return Response(
                orjson.dumps({"error": f"{LISTENERS_MAX} clients are already subscribed, which is the limit"}), 503
            )
        headers = {"Cache-Control": "no-store"}
        return StreamingResponse(self._events(), media_type="text/event-stream", headers=headers)

    async def _events(self) -> AsyncIterator[bytes]:
        self._listeners += 1
        sent: dict[str, bytes] = {}
        last_pull_number = -1
        try:
            while not self._stopping():
                views = {"status": self._views.status(), "members": self._views.members()}
                views["transfers"] = self._views.transfers()
                views["image-pulls"] = self._views.image_pulls()
                for name, value in views.items():
                    data = orjson.dumps(value)
                    if sent.get(name) != data:
                        sent[name] = data
                        yield _event(name, data)
                pulls = self._views.pulls(last_pull_number)
                if pulls or last_pull_number < 0:
                    last_pull_number = pulls[0]["number"] if pulls else 0
                    yield _event("pulls", orjson.dumps(pulls))
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            self._listeners -= 1


def _event(name: str, data: bytes) -> bytes:
    return b"event: " + name.encode() + b"\ndata: " + data + b"\n\n"
