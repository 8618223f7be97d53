"""Lets the kubelet try a pod's next pull secret, although the rule `refused = "keep"` is set.

The kubelet tries a pod's secrets in order until a pull succeeds. If an expired one got the last known image, a valid
one would never get the current image. But a registry whose login service is down refuses passwords in the same way, and
may still serve anonymous clients. So at such a registry, a refused password first fails its pull. It gets the last
known image at the kubelet's retry, unless another password has got a token for that repository in between.

That needs a token server which refuses the password but treats anonymous clients differently. So it does not work with
Basic authentication, as at ECR, or with Harbor.

With `refused = "keep"`, even a valid password gets the last known image in these cases:

- The token server answers 429, or a cache that has served the agent refuses the client.
- The node depends on the login in `registry_auth_file`, which the registry refused in the last five minutes.
- The pod first tries an expired secret, with which a pull on its node failed within `RETRIES_S`.

Source: Kubernetes, pkg/kubelet/kuberuntime/kuberuntime_image.go (`PullImage`).
"""

from math import inf
from typing import TYPE_CHECKING, Final

from mirror.core.expiring_cache import expiring_cache
from mirror.pull.outages.waiting import loop_time

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable

    from cachetools import TTLCache

SAME_PULL_S: Final = 5.0
"""How long token requests count as part of the pull that failed. It is less than the kubelet's shortest backoff."""
RETRIES_S: Final = 360.0
"""How long later pulls count as retries. It is more than the kubelet's longest backoff.

A pod's next secret can stay hidden for this long after the login service has recovered.
"""


class NextSecret:
    """In both methods, `wanted` identifies a token server and the requested scopes."""

    def __init__(self) -> None:
        self._accepted_at: TTLCache[Hashable, float] = expiring_cache(RETRIES_S)  # by `wanted`
        self._failed_at: TTLCache[Hashable, float] = expiring_cache(RETRIES_S)  # by `login`

    def accepted(self, wanted: str) -> None:
        """Record that a password got a token."""
        self._accepted_at[wanted] = loop_time()

    async def must_fail(self, wanted: str, login: str, works: Callable[[], Awaitable[bool]]) -> bool:
        """Whether the client gets a password's refusal. `login` identifies `wanted` together with that password.

        `works` tests whether the registry treats anonymous clients as a working one does.
        """
        failed_at = self._failed_at.get(login)
        if failed_at is not None and (self._accepted_at.get(wanted) or -inf) < failed_at:
            return loop_time() - failed_at < SAME_PULL_S
        if not await works():
            return False
        self._failed_at[login] = loop_time()
        return True
