"""`skvaller untaint`: remove a startup taint from this Kubernetes node once the node's agent responds.

With --prefetched, the command also waits until the agent has prefetched the images for a new node.
"""

from __future__ import annotations

import json
import os
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from mirror.commands import Commands, complain
from mirror.compat import released

if TYPE_CHECKING:
    import argparse
    from collections.abc import Awaitable, Callable

    from mirror.p2p.discovery.kubernetes import KubernetesApi
else:
    __getattr__ = released.names_of(__name__)

RETRY_S: Final = 2.0
"""The time between attempts to reach the agent and the Kubernetes API, and the timeout for the agent's response."""


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    untaint = commands.add_parser(
        "untaint",
        help="remove a startup taint from this node once its agent answers",
        description="Wait until this node's agent answers, then remove a taint from the node, so that no pod starts "
        "before it can pull through the mirror. Run it in a pod whose service account may get and patch nodes. It "
        "retries until it succeeds, and does nothing if the node has no such taint.",
    )
    untaint.add_argument("--node", required=True, help="the name of this node")
    untaint.add_argument("--taint", required=True, metavar="KEY", help="the key of the taint, whatever its effect")
    untaint.add_argument(
        "--mirror",
        default="http://127.0.0.1:29990",
        metavar="URL",
        help="where the agent listens for clients [default: %(default)s]",
    )
    untaint.add_argument(
        "--prefetched",
        action="store_true",
        help="also wait until the node has the images that most others use (`prefetch_join_percent`), but no longer "
        "than `prefetch_join_timeout_s`",
    )
    untaint.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    import asyncio

    from mirror.p2p.discovery.kubernetes import KubernetesApi

    api = KubernetesApi(os.environ)
    is_ready = partial(_is_warm if options.prefetched else _is_up, options.mirror)
    return asyncio.run(_until_done(api, options.node, options.taint, is_ready))


async def _until_done(api: KubernetesApi, node: str, taint: str, is_ready: Callable[[], Awaitable[bool]]) -> int:
    import asyncio

    from mirror.p2p.discovery.kubernetes import ApiError

    last_error = ""
    while True:
        try:
            if await is_ready():
                removed = await remove_taint(api, node, taint)
                print(f"taint {taint} of node {node}: {'removed' if removed else 'not there'}")
                return 0
        except ApiError as error:
            if str(error) != last_error:
                last_error = str(error)
                complain(f"{error}; retrying every {RETRY_S:.0f} s")
        await asyncio.sleep(RETRY_S)


async def _is_up(mirror: str) -> bool:
    """Whether the agent accepts pulls."""
    return (await _get(f"{mirror}/v2/"))[0] == 200


async def _is_warm(mirror: str) -> bool:
    """Whether the agent has finished prefetching the images for a new node, or has given up waiting for them.

    An agent of a release without prefetching answers 404. For such an agent, it is enough that it accepts pulls.
    """
    status, body = await _get(f"{mirror}/-/prefetch?here")
    if status == 404:
        return await _is_up(mirror)
    return status == 200 and bool(json.loads(body)["joined"])


async def _get(url: str) -> tuple[int, bytes]:
    """Send a GET request, and return the status and the body. The status is 0 if there was no response."""
    import aiohttp

    from mirror.core.content.aiohttp_response import CLIENT_ERRORS

    try:
        timeout = aiohttp.ClientTimeout(total=RETRY_S)
        async with aiohttp.ClientSession(timeout=timeout) as session, session.get(url) as response:
            return response.status, await response.read()
    except CLIENT_ERRORS:
        return 0, b""


async def remove_taint(api: KubernetesApi, node: str, key: str) -> bool:
    """Remove the taints with this key, and return whether there were any.

    Raises `mirror.p2p.discovery.kubernetes.ApiError`.
    """
    path = f"/api/v1/nodes/{node}"
    document = await api.call("GET", path)
    taints: list[dict[str, Any]] = document.get("spec", {}).get("taints") or []
    remaining = [taint for taint in taints if taint.get("key") != key]
    if len(remaining) == len(taints):
        return False
    patch = [
        # The patch fails if another client has changed the node since it was read.
        {"op": "test", "path": "/metadata/resourceVersion", "value": document["metadata"]["resourceVersion"]},
        {"op": "replace", "path": "/spec/taints", "value": remaining},
    ]
    await api.call("PATCH", path, patch, "application/json-patch+json")
    return True
