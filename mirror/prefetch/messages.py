"""What members ask each other about prefetching, and what they answer: JSON, carried by gossip's encrypted questions.

A question names images, and says whether they are wished for or only asked about; none means all that the node knows
of. The answer is a report of each image. No credentials are in either. Whoever can ask has the cluster secret.

A wish for a pushed tag comes with the digest that the tag means to the asker. A node leaves the tag out of its answer
while a pull might still give another build, and is then asked again.
"""

from __future__ import annotations

import logging
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

import orjson

from mirror.core.oci import InvalidReferenceError, image_name
from mirror.prefetch.jobs import WISHES_MAX, Source, State, Wish

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from mirror.prefetch.jobs import Status, Wishes

    PushedDigest = Callable[[str], str | None]
    """What a pushed tag means on this node: a digest, or "" if it is unknown. None for any other image."""

WORD: Final = b"prefetch "
"""What a question begins with."""
REPORTS_MAX: Final = WISHES_MAX
"""Images in one answer; with the limits on their names and reasons it stays below that of gossip."""
REASON_CHARACTERS_MAX: Final = 300
NUMBER_MAX: Final = 2**53 - 1

log = logging.getLogger("mirror.prefetch")


@dataclass(frozen=True, slots=True)
class Report:
    """How it stands with an image on a node; see `mirror.prefetch.jobs.Status`."""

    image: str
    state: State
    reason: str = ""
    bytes_done: int = 0
    bytes_total: int = 0
    seconds: float = 0.0
    sources: tuple[str, ...] = ()

    @classmethod
    def of(cls, status: Status) -> Report:
        """What a node says of an image that is wished for."""
        return cls(
            status.image,
            status.state,
            "".join(each if each.isprintable() else "?" for each in status.reason[:REASON_CHARACTERS_MAX]),
            status.bytes_done,
            status.bytes_total,
            round(status.seconds, 3),
            tuple(sorted(source.value for source in status.sources)),
        )


def nothing_pushed(_image: str) -> None:
    """The `PushedDigest` of an agent that accepts no pushes."""


def write_question(images: Sequence[str], *, wish: bool, pushed: PushedDigest = nothing_pushed) -> bytes:
    """A question about images; at most `WISHES_MAX`."""
    assert len(images) <= WISHES_MAX
    digests = [pushed(image) for image in images] if wish else []
    return WORD + orjson.dumps({"images": list(images), "wish": wish} | ({"digests": digests} if any(digests) else {}))


def read_reports(data: bytes) -> list[Report]:
    """Read what a member answers. Raises ValueError."""
    document = orjson.loads(data)
    if not isinstance(document, list) or len(document) > REPORTS_MAX:
        raise ValueError("an answer is a list of reports")
    return [_read_report(each) for each in document]


def _read_report(fields: Any) -> Report:
    if not isinstance(fields, dict):
        raise ValueError("a report is an object")
    numbers = [fields.get(name, 0) for name in ("bytes_done", "bytes_total", "seconds")]
    if not all(isinstance(each, int | float) and 0 <= each <= NUMBER_MAX for each in numbers):
        raise ValueError("a report's numbers are not negative")
    sources = fields.get("sources")
    return Report(
        image_name(str(fields.get("image"))),
        State(fields.get("state")),
        str(fields.get("reason", ""))[:REASON_CHARACTERS_MAX],
        int(numbers[0]),
        int(numbers[1]),
        float(numbers[2]),
        tuple(str(each)[:32] for each in sources[:8]) if isinstance(sources, list) else (),
    )


def answer_members(
    wishes: Wishes, others: Callable[[str, bytes], bytes], pushed: PushedDigest = nothing_pushed
) -> Callable[[str, bytes], bytes]:
    """Answers the questions of members about prefetching; `others` answers all other ones.

    It is given who asks and what; a ValueError leaves a question without an answer.
    """

    def is_ready(image: str, digest: object) -> bool:
        """Whether a wish would get this build. It would join a running pull, which may have resolved the tag before."""
        status = wishes.get(image)
        return not digest or (pushed(image) in (digest, None) and not (status and status.state is State.PULLING))

    def answer(member: str, question: bytes) -> bytes:
        if not question.startswith(WORD):
            return others(member, question)
        document = orjson.loads(question.removeprefix(WORD))
        if not isinstance(document, dict) or not isinstance(document.get("images"), list):
            raise ValueError("a question is about a list of images")
        try:
            images = [image_name(str(each)) for each in document["images"][:WISHES_MAX]]
        except InvalidReferenceError as error:
            raise ValueError(str(error)) from error
        if not images:
            latest = sorted(wishes.all(), key=lambda each: (each.ended, -each.since))
            reports = [Report.of(each) for each in latest[:REPORTS_MAX]]
        elif document.get("wish") is True:
            digests = document.get("digests")
            meant = dict(zip(images, digests, strict=False)) if isinstance(digests, list) else {}
            reports = [_wished(wishes, image, member) for image in images if is_ready(image, meant.get(image))]
        else:
            reports = [Report.of(status) for image in images if (status := wishes.get(image))]
        return orjson.dumps([asdict(each) for each in reports])

    return answer


def _wished(wishes: Wishes, image: str, member: str) -> Report:
    log.info("%s asks for %s", member, image)
    if not wishes.add(Wish(image, Source.COMMAND)):
        return Report(image, State.FAILED, f"{WISHES_MAX} images are waiting on this node already")
    status = wishes.get(image)
    assert status is not None
    return Report.of(status)
