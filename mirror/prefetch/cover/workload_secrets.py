"""Has this node's agent check each workload's image with that workload's pull secrets. Agents never import this module.

The agent asks the registry as it does for a pod (`mirror.pull.access.password_checks`), so the workloads' pod gets
nothing that those pods would not get. Passwords stay in its memory, and leave it only for that agent.
"""

import base64
import json
import time
from contextlib import suppress
from itertools import batched
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from mirror.core.oci import parse_image_name
from mirror.prefetch.cover.secret_findings import SecretFinding, SecretFindings, SecretProblem
from mirror.prefetch.cover.workload_images import at
from mirror.prefetch.credentials import best_login

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from mirror.prefetch.cover.workload_pulls import WorkloadPull

    Secrets = Mapping[tuple[str, str], dict[str, Any]]
    """The `auths` of each Secret, by its namespace and name."""

ASKING_S: Final = 40.0
"""How long one round lets the agent ask registries. The next round continues, with changed secrets first."""
PAIRS_MAX: Final = 50
"""The number of pairs in one request to the agent."""
PASSWORD_CHARACTERS_MAX: Final = 16_000
"""A longer password is ignored, so that it cannot fail a whole request. A cloud's key has about 3,000."""

_UNANSWERED: Final = "unanswered"
_WORKS: Final = frozenset({"accepted", "remembered"})


class Pair(NamedTuple):
    """An image's full name, and a Basic header or None."""

    image: str
    password: str | None

    def __repr__(self) -> str:
        return f"Pair({self.image})"


class AgentAnswer(NamedTuple):
    """The agent's name, its `PasswordVerdict` for each pair, and whether it has retired each old password."""

    node: str
    verdicts: Sequence[str]
    retired: Sequence[bool]


class AskAgent(Protocol):
    """`mirror.admin.api.pull_secrets_client`."""

    async def __call__(self, pairs: Sequence[Pair], retired: Sequence[Pair], asking_s: float) -> AgentAnswer:
        """Raises `OSError` if the agent does not answer."""
        ...


def read_secret(secret: object) -> dict[str, Any]:
    """Return the `auths` of a Secret. The kubelet ignores one of another type, or with invalid content."""
    entries = None
    with suppress(ValueError, RecursionError):
        match at(secret, "type"):
            case "kubernetes.io/dockerconfigjson":
                entries = at(json.loads(base64.b64decode(str(at(secret, "data", ".dockerconfigjson")))), "auths")
            case "kubernetes.io/dockercfg":
                entries = json.loads(base64.b64decode(str(at(secret, "data", ".dockercfg"))))
    return entries if isinstance(entries, dict) else {}


class WorkloadSecrets:
    """`names` are those of the Secrets that the pod may read. `failure` says why the agent last did not answer."""

    def __init__(self, names: Collection[str], ask: AskAgent) -> None:
        self.names = names
        self.failure = ""
        self._ask = ask
        self._node = ""
        self._verdicts: dict[Pair, str] = {}
        # By registry and password: an image that it was used for, and the Secrets that had it.
        self._used: dict[tuple[str, str], tuple[Pair, set[tuple[str, str]]]] = {}

    async def check(self, pulls: Sequence[WorkloadPull], secrets: Secrets) -> SecretFindings:
        """Check the pulls, and end the grants of the passwords that have been replaced."""
        passwords = {pull: _passwords(pull, secrets) for pull in pulls}
        pairs = dict.fromkeys(pair for pull, own in passwords.items() for pair in _pairs(pull, own))
        self._verdicts = {pair: verdict for pair, verdict in self._verdicts.items() if pair in pairs}
        self.failure = ""
        try:
            # New pairs come first, and those of a registry that hangs come last.
            await self._check(sorted(pairs, key=lambda each: (each in self._verdicts, not self._is_answered(each))))
            await self._retire(self._replaced(passwords, secrets))
        except OSError as error:
            self.failure = str(error)
        accepted = (parse_image_name(pair.image)[0] for pair, verdict in self._verdicts.items() if verdict in _WORKS)
        failures = (
            (finding, pull.image)
            for pull, own in passwords.items()
            if pull.workload and (finding := self._finding(pull, own, secrets))
        )
        return SecretFindings.of(self.names, self._node, accepted, failures)

    async def _check(self, pairs: Iterable[Pair]) -> None:
        ends_at = time.monotonic() + ASKING_S
        for some in batched(pairs, PAIRS_MAX, strict=False):
            answer = await self._ask(some, (), max(0.0, ends_at - time.monotonic()))
            self._node = answer.node
            for pair, verdict in zip(some, answer.verdicts, strict=True):
                if (
                    verdict != _UNANSWERED or self._verdicts.get(pair) != "refused"
                ):  # a restarted agent has forgotten it
                    self._verdicts[pair] = verdict

    def _is_answered(self, pair: Pair) -> bool:
        return self._verdicts.get(pair, _UNANSWERED) != _UNANSWERED

    def _replaced(self, passwords: Mapping[WorkloadPull, Mapping[str, str]], secrets: Secrets) -> list[Pair]:
        """Return the passwords that no workload has, and that have left their Secrets. Pods alone come and go."""
        in_use = set()
        for pull, own in passwords.items():
            for name, password in own.items():
                in_use.add(key := (_registry(pull.image), password))
                self._used.setdefault(key, (Pair(pull.image, password), set()))[1].add((pull.namespace, name))
        # Until its successor has an answer, going back to the old password has to work.
        waiting = {
            (pull.namespace, name)
            for pull, own in passwords.items()
            for name, password in own.items()
            if not self._is_answered(Pair(pull.image, password))
        }
        return [
            pair
            for key, (pair, sources) in self._used.items()
            if key not in in_use and waiting.isdisjoint(sources)
            if all(_password(secrets.get(each, {}), pair.image) != pair.password for each in sources)
        ]

    async def _retire(self, pairs: Iterable[Pair]) -> None:
        for some in batched(pairs, PAIRS_MAX, strict=False):
            answer = await self._ask((), some, 0.0)
            for pair, is_retired in zip(some, answer.retired, strict=True):
                if is_retired and pair.password:
                    del self._used[_registry(pair.image), pair.password]

    def _finding(self, pull: WorkloadPull, passwords: Mapping[str, str], secrets: Secrets) -> SecretFinding | None:
        verdicts = {self._verdicts.get(pair, _UNANSWERED) for pair in _pairs(pull, passwords)}
        if verdicts & {"open", *_WORKS}:
            return None
        names = pull.secrets if passwords or not pull.added else (*pull.secrets, *pull.added)
        missing = [each for each in names if (pull.namespace, each) not in secrets]
        unreadable = [each for each in missing if each not in self.names]
        rows = (
            (unreadable, SecretProblem.UNREADABLE, unreadable),
            (_UNANSWERED in verdicts, SecretProblem.NO_AGENT if self.failure else SecretProblem.UNANSWERED, passwords),
            (passwords, SecretProblem.REFUSED, passwords),
            (missing, SecretProblem.MISSING, missing),
            (True, SecretProblem.NO_SECRET, names),
        )
        problem, named = next((problem, named) for applies, problem, named in rows if applies)
        return SecretFinding(problem, pull.namespace, pull.workload, ", ".join(dict.fromkeys(named)))


def _passwords(pull: WorkloadPull, secrets: Secrets) -> dict[str, str]:
    """Return a pull's Basic headers by the names of their Secrets. Its pod's secrets count only if it has none."""
    for names in pull.secrets, pull.added:
        found = {name: _password(secrets.get((pull.namespace, name), {}), pull.image) for name in names}
        if passwords := {name: each for name, each in found.items() if each}:
            return passwords
    return {}


def _password(entries: dict[str, Any], image: str) -> str | None:
    login = best_login(entries, parse_image_name(image)[0]) if entries else None
    return login.header if login and len(login.header) <= PASSWORD_CHARACTERS_MAX else None


def _pairs(pull: WorkloadPull, passwords: Mapping[str, str]) -> list[Pair]:
    return [Pair(pull.image, each) for each in passwords.values()] or [Pair(pull.image, None)]


def _registry(image: str) -> str:
    return image.partition("/")[0]
