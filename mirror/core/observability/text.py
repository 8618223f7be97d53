"""Describes sizes, sources and responses in plain words, so that the log and the commands use the same ones."""

import re
from typing import TYPE_CHECKING, Final

from rich.filesize import decimal

from mirror.core.content.trace import Step, StepKind

if TYPE_CHECKING:
    from collections.abc import Sequence

_ROUTINE_STEPS: Final = frozenset(
    str(Step(what, source))
    for what, source in (
        (StepKind.ABSENT, "store"),
        (StepKind.ABSENT, "peer"),
        (StepKind.LED, "peer"),
        (StepKind.LED, "upstream"),
    )
)


def size_text(size: float) -> str:
    """A number of bytes with a decimal unit: 31.4 MB."""
    return re.sub("bytes?", "B", decimal(round(size)))  # as on the agent's page


def first_names(names: Sequence[str], names_max: int) -> str:
    """The first names, and the number of the others: "a, b and 3 more"."""
    first = ", ".join(names[:names_max])
    more = len(names) - names_max
    return f"{first} and {more:,} more" if more > 0 else first


def short_reference(reference: str) -> str:
    """A tag, or a digest with its first 12 digits. That is enough for `skvaller find` and `skvaller explain`."""
    algorithm, colon, digits = reference.partition(":")
    return f"{algorithm}{colon}{digits[:12]}"


def source_text(source: str, holder: str) -> str:
    """Where content came from. `source` and `holder` are those of a `mirror.core.content.source.Content`."""
    if source == "store":
        return "the local store"
    if source == "peer_in_flight":  # such a peer can send no faster than its own source does
        return f"{holder or 'another node'} (itself still downloading)"
    return holder or ("another node" if source == "peer" else "the registry")


def route_text(source: str, holder: str, reader: str | None) -> str:
    """Where content came from and where it went. `reader` is the node that requested it, or None for a local client."""
    origin = source_text(source, holder)
    if reader is None:
        return f"from {origin}"
    sent = f"sent to {reader or 'another node'}"
    return sent if source == "store" else f"{sent} while downloading from {origin}"


def steps_text(steps: Sequence[str], holder: str) -> str:
    """The unusual steps of a request, in parentheses after a space, or "".

    `steps` are the entries of the request's trace, as text (`mirror.core.content.trace.Step`). `holder` is the peer
    that served the request, if any.

    Steps that the source already implies are left out, such as that a downloaded layer was not in the store. So are
    repeats.
    """
    followed = str(Step(StepKind.FOLLOWED, "peer", holder))
    unusual = [step for step in dict.fromkeys(steps) if step not in _ROUTINE_STEPS and step != followed]
    return f" ({', '.join(unusual)})" if unusual else ""
