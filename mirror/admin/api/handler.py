"""The contract between the local API and the handlers of its routes."""

from collections.abc import Awaitable, Callable

from starlette.datastructures import QueryParams

Answer = Callable[[QueryParams], Awaitable[object]]
"""A request handler: an async function from a request's query to the JSON value of the response."""


class ApiRequestError(Exception):
    """An API request failed. The message says why, and `status` is the HTTP status to respond with."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
