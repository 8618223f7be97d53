"""Describes a response: its status, its content, how much was sent and how fast.

The HTTP layer reports that, and the steps of the request's trace, to an `Observer`.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.content.source import Content, Request
    from mirror.core.content.trace import Step
    from mirror.core.oci import Digest


FALLBACK_STATUSES: Final = frozenset({404, 503})
"""The statuses that make a runtime fall back to the registry."""


@dataclass(slots=True, eq=False)
class ResponseRecord:
    """Describes a response. The fields are filled in while the response is sent. Durations are in seconds."""

    began_at: float
    """When the request began, by the monotonic clock."""
    method: str = "GET"
    reader: str = ""
    """The name that the requesting member reports, or "" for the runtime."""
    request: Request | None = None
    """None if the request was not for an object, such as a listing or an invalid request."""
    status: int = 0
    content: Content | None = None
    """None if the response has no content."""
    message: str = ""
    """Why the response has no content."""
    first_byte_s: float = 0.0
    """The time from `began_at` until the status line, which is sent when the first bytes have arrived."""
    duration_s: float = 0.0
    """The time from `began_at` until the last byte."""
    source_s: float = 0.0
    """The time spent waiting for the source after the first bytes. The rest was spent waiting for the client."""
    progress: Callable[[], int] = lambda: 0
    """Returns how many bytes of content have been sent so far."""
    complete: bool = False
    """Whether all of the content was sent."""
    described: Digest | None = None
    """The digest that a successful response without content reports, such as the response to a HEAD."""
    is_for_copy: bool = False
    """Whether the prefetcher has requested the content for a spare copy."""

    @property
    def source(self) -> str:
        """Where the content came from, as in `Content.source`. A response without content has one of two values:

        - `aside`: the request was for an object, and the status makes the runtime fall back to the registry.
        - `none`: any other response, such as that to a successful HEAD.
        """
        if self.content is not None:
            return self.content.source
        return "aside" if self.request is not None and self.status in FALLBACK_STATUSES else "none"


class Observer(Protocol):
    """Receives the steps and results of requests."""

    def noted(self, step: Step) -> None:
        """Called for each step of a request."""
        ...

    def answered(self, answer: ResponseRecord) -> None:
        """Called when the status line is sent. If the response has content, `ended` follows."""
        ...

    def ended(self, answer: ResponseRecord) -> None:
        """Called when the content has been sent, or the source or the client broke off."""
        ...
