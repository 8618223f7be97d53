"""Sends the workloads' pull secrets to the agent on this node (`mirror.admin.api.pull_secrets`).

Any local user could take the port of a stopped agent. So the kernel has to confirm that root runs the program there.
The passwords then go by TLS to the certificate that this program has named, or without one over the same connection.
"""

import json
import os
import ssl
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import TYPE_CHECKING, Any, Final

from mirror.admin.api.caller import socket_owner
from mirror.admin.api.pull_secrets import PATH
from mirror.config.runtimes import agent_key
from mirror.core.error_text import describe_error
from mirror.core.threads import in_thread
from mirror.prefetch.cover.workload_secrets import AgentAnswer

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.prefetch.cover.workload_secrets import Pair

ANSWER_S_MAX: Final = 100.0
"""Longer than a round's time for asking, and a last request to a registry that hangs."""


class PullSecretsClient:
    """`asker` is an ID for which the agent remembers refusals."""

    def __init__(self, port: int, asker: str) -> None:
        self._port = port
        self._asker = asker

    async def __call__(self, pairs: Sequence[Pair], retired: Sequence[Pair], asking_s: float) -> AgentAnswer:
        """Raises `OSError` if no agent answers."""
        body = json.dumps({"asker": self._asker, "asking_s": asking_s, "pairs": pairs, "retired": retired})
        try:
            return AgentAnswer(**await in_thread(self._post, body))
        except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
            cause = describe_error(error) if isinstance(error, OSError) else "its answer is invalid"
            raise OSError(f"no agent answers on port {self._port} of this pod's node: {cause}") from error

    def _post(self, body: str) -> Any:
        with ExitStack() as stack:
            connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", self._port, timeout=ANSWER_S_MAX)))
            connection.request("GET", agent_key.PATH)
            connection.auto_open = 0
            ends = connection.sock.getpeername(), connection.sock.getsockname()
            response = stack.enter_context(connection.getresponse())
            if socket_owner(*ends) not in {0, os.geteuid()}:
                raise PermissionError("another user's program has that port")
            if certificate := json.loads(response.read())["certificate"]:
                trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                trust.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
                trust.load_verify_locations(cadata=certificate)
                secure = HTTPSConnection("127.0.0.1", self._port, timeout=ANSWER_S_MAX, context=trust)
                connection = stack.enter_context(closing(secure))
            connection.request("POST", PATH, body, {"Content-Type": "application/json"})
            response = stack.enter_context(connection.getresponse())
            if response.status != 200:
                raise OSError(f"it answers {response.status}, as an agent of an older release does")
            return json.loads(response.read())
