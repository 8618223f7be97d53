"""Wraps current classes and functions so that they accept the parameter names and order of the first release."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from mirror.admin.api import explain, routes
from mirror.admin.doctor.facts import NodeFacts
from mirror.compat.retired import attempt
from mirror.config.runtimes import existing_hosts
from mirror.core.content import source, trace
from mirror.p2p.peers import quarantine
from mirror.p2p.peers import source as peers

if TYPE_CHECKING:
    from collections.abc import Callable


class _Parameters:
    """Maps the released parameters of a callable to its current ones.

    `today` is the current callable. `former` lists the released positional parameters in order, separated by spaces. A
    renamed parameter is written as `old:new`.
    """

    def __init__(self, today: Callable[..., object], former: str) -> None:
        self._names = {entry.partition(":")[0]: entry.rpartition(":")[2] for entry in former.split()}
        rest = dict(inspect.signature(today).parameters)
        positional = [rest.pop(new).replace(name=old) for old, new in self._names.items()]
        self.signature = inspect.Signature(
            positional + [each.replace(kind=each.KEYWORD_ONLY) for each in rest.values()]
        )

    def translate(self, args: tuple[object, ...], kwargs: dict[str, object]) -> dict[str, object]:
        """Convert the arguments of a released call to current keyword arguments. Raises `TypeError`."""
        bound = self.signature.bind(*args, **kwargs).arguments
        return {self._names.get(name, name): value for name, value in bound.items()}


def _function(today: Callable[..., object], former: str) -> Any:
    """Return a function that takes the released parameters `former` and calls `today`."""
    parameters = _Parameters(today, former)

    def call(*args: object, **kwargs: object) -> object:
        return today(**parameters.translate(args, kwargs))

    vars(call)["__signature__"] = parameters.signature
    return call


def _class(today: Any, former: str) -> Any:
    """Return a subclass of `today` whose constructor takes the released parameters `former`.

    Calling the subclass creates an instance of `today` itself, so that `==`, `replace` and `isinstance` work as before.
    """
    parameters = _Parameters(today, former)

    class SameInstances(type):
        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, today) if cls is Former else super().__instancecheck__(instance)

        def __call__(cls, *args: object, **kwargs: object) -> Any:
            return today(**parameters.translate(args, kwargs)) if cls is Former else super().__call__(*args, **kwargs)

    class Former(today, metaclass=SameInstances):  # type: ignore[misc]
        __signature__ = parameters.signature

        def __init__(self, *args: object, **kwargs: object) -> None:
            super().__init__(**parameters.translate(args, kwargs))

    return Former


class Facts(NodeFacts):
    """`NodeFacts` that accepts the positional arguments of each release.

    The releases differ from the eleventh argument on. If that argument is a bool, it is `combined_dir` and the current
    order applies. Otherwise it is `podman`, and the older order applies.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if len(args) > 10 and not isinstance(args[10], bool):
            names = ("podman", "podman_review", "reach", "seeds", "clock_offsets_s")
            kwargs |= dict(zip(names, args[10:], strict=False))
            args = args[:10]
        super().__init__(*args, **kwargs)


Answer = _class(
    trace.ResponseRecord,
    "began_at method reader request status content message first_byte_s duration_s progress complete",
)
Explainer = _class(explain.Explainer, "store in_flight peers upstream cluster trusted standing:ranking journal policy")
FileBody = _class(source.FileBody, "descriptor positions closed")
Peers = _class(peers.Peers, "index mac standing:ranking name")
Quest = _class(
    attempt.Attempt,
    "object offset begun_at known lost slow absent barren leases led_at alone failure soon promised idle_s",
)
Request = _class(
    source.Request,
    "repository kind reference range accept authorization left_out slow all_or_nothing size hashes trail:trace",
)
TrustedIndex = _class(quarantine.TrustedIndex, "index suspicion:quarantine")
create_local_api = _function(routes.create_local_api, "answers feed:events")
host_files = _function(existing_hosts.host_files, "directory:config_path")
take_over = _function(existing_hosts.read_existing_hosts, "directory:config_path own_port")
