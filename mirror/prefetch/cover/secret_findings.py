"""What the workloads' pod has found out about their pull secrets. It is a part of the list (`workload_list`).

Only failures name a workload. Images and repositories appear as short hashes, so that the list stays small. No password
is in it, and nothing derived from one. This module does no I/O.
"""

import hashlib
from collections import defaultdict
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from mirror.core.oci import Repository

WORKLOADS_MAX: Final = 500
"""The number of failures that name their workload. The images of the others still fail."""
IMAGES_MAX: Final = 20
"""The number of images whose failures name one workload."""
NAME_CHARACTERS_MAX: Final = 100


class SecretProblem(StrEnum):
    """Why a workload's pods might not get an image in an outage. The certain failures come first."""

    REFUSED = "secret_refused"
    MISSING = "secret_missing"
    NO_SECRET = "no_secret"  # noqa: S105 (no password)
    UNREADABLE = "secret_unreadable"
    NO_AGENT = "secret_not_sent"
    UNANSWERED = "secret_unanswered"


class SecretFinding(NamedTuple):
    """`workload` is a kind and a name, as kubectl takes them. `secrets` has the names of those with the problem."""

    problem: SecretProblem
    namespace: str
    workload: str
    secrets: str


@dataclass(frozen=True)
class SecretFindings:
    """The findings for the Secrets with these `names`.

    `node` has the passwords of the `accepted` repositories (`lent_passwords`). `failures` has the images of each.
    """

    names: str
    node: str
    accepted: frozenset[str]
    failures: Mapping[SecretFinding, frozenset[str]]

    @classmethod
    def of(
        cls,
        names: Iterable[str],
        node: str,
        accepted: Iterable[Repository],
        failures: Iterable[tuple[SecretFinding, str]],
    ) -> SecretFindings:
        """Collect the findings. Each failure comes with the full name of its image."""
        order = list(SecretProblem)
        images = defaultdict[SecretFinding, set[str]](set)
        for finding, image in sorted(failures, key=lambda each: (order.index(each[0].problem), each)):
            kept = SecretFinding(finding.problem, *map(_shortened, finding[1:]))
            if len(images.get(kept, ())) >= IMAGES_MAX or (kept not in images and len(images) >= WORKLOADS_MAX):
                kept = SecretFinding(finding.problem, "", "further workloads", "")
            images[kept].add(_short_hash(image))
        hashes = frozenset(_short_hash(str(each)) for each in accepted)
        return cls(",".join(names), node, hashes, {finding: frozenset(each) for finding, each in images.items()})

    @classmethod
    def parse(cls, document: Any) -> SecretFindings:
        """Read what `as_json` has returned. Raises `ValueError`, `TypeError` and `LookupError`."""
        failures = {}
        for problem, namespace, workload, secrets, images in document["failures"]:
            finding = SecretFinding(SecretProblem(problem), *map(_shortened, (namespace, workload, secrets)))
            failures[finding] = frozenset(str.split(images))
        return cls(str(document["names"]), str(document["node"]), frozenset(str.split(document["accepted"])), failures)

    def as_json(self) -> dict[str, Any]:
        """Return the findings in a stable order."""
        failures = [[*finding, " ".join(sorted(images))] for finding, images in self.failures.items()]
        accepted = " ".join(sorted(self.accepted))
        return {"names": self.names, "node": self.node, "accepted": accepted, "failures": failures}

    def accepts(self, repository: Repository) -> bool:
        """Whether the registry accepts some workload's password for a repository."""
        return _short_hash(str(repository)) in self.accepted

    def of_image(self, name: str) -> Sequence[SecretFinding]:
        """Return the failures of an image, the most certain first."""
        return self._by_image.get(_short_hash(name), ())

    @cached_property
    def _by_image(self) -> dict[str, list[SecretFinding]]:
        found = defaultdict[str, list[SecretFinding]](list)
        for finding, images in self.failures.items():
            for image in images:
                found[image].append(finding)
        return dict(found)


def _short_hash(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:12]


def _shortened(text: str) -> str:
    """Anyone who can create a workload can choose the text that stands for a secret's name."""
    return "".join(each if " " <= each <= "~" else "?" for each in text[:NAME_CHARACTERS_MAX])
