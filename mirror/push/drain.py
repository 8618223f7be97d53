"""The endpoint behind `skvaller drain`, on the client port. It needs the push token.

A drain moves this node's copies of pushed images to other nodes. `POST` makes the node stop keeping copies, and may be
repeated. `DELETE` makes it keep copies again. Both respond with:

- `waiting`: the names that still have too few copies on other nodes. Each entry has the number of `copies` on nodes
  that keep copies, the number of `copies_wanted`, and the nodes that `declined` to make one, with their reasons.
- `safe`: whether this node can be deleted. Even if no name is waiting, that takes `Timing.emptying_s` after it has
  stopped keeping copies, because the other nodes have to learn of that.
"""

from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from mirror.push.token import read_token

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from mirror.push.replica import Replica
    from mirror.push.token import PushTokens

DRAIN_PATH: Final = "/-/drain"


class DrainApi:
    """Lets an operator empty this node."""

    def __init__(self, replica: Replica, tokens: PushTokens) -> None:
        self._handover = replica.handover
        self._reports = replica.reports
        self._tokens = tokens

    def in_front_of(self, app: ASGIApp) -> ASGIApp:
        """Return middleware that answers drain requests and leaves all others to `app`.

        Install it behind the check that accepts only loopback clients.
        """

        async def answer(scope: Scope, receive: Receive, send: Send) -> None:
            is_ours = scope["path"] == DRAIN_PATH and scope["method"] in {"POST", "DELETE"}
            await (await self._answer(Request(scope)) if is_ours else app)(scope, receive, send)

        return answer

    async def _answer(self, http: Request) -> Response:
        if not self._tokens.accepts(read_token(http.headers.get("authorization", ""))):
            return JSONResponse({"errors": [{"code": "DENIED", "message": "draining needs the push token"}]}, 403)
        await self._handover.drain(undo=http.method == "DELETE")
        placement = self._reports.placement()
        waiting = [
            {
                "name": str(record.name),
                "copies": len(placement.keepers(record)),
                "copies_wanted": placement.copies_wanted,
                "declined": placement.catalog.copies(record).declined,
            }
            for record in self._handover.left_behind()
        ]
        return JSONResponse({"waiting": waiting, "safe": not waiting and self._handover.empties})
