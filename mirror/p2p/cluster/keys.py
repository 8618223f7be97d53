"""What the mirror puts into the gossiped set, as bytes that are opaque to gossip. Nothing here does I/O.

- *content*: `<algorithm><digest>`. Its owner can serve the object.
- *tag*: `<word><at><algorithm><digest><registry>/<name>:<tag>`, with `at` in seconds of Unix time (8 bytes,
  big-endian). The elements of one name form a *group*, through which they are found. There are three words:
  `T`, its owner's store has the object under this name since then, whoever gave it the name (a runtime also dates
  what it pulled long ago, imported or named itself); `V`, its owner *verified* the name: it asked the registry then,
  or was told by a node that did; `I`, what was verified until then is no longer to be believed (without a digest).
- *fact*: `N<origin> <at_ms> <digest or -> <platforms or -> <registry>/<name>:<tag>`, as text. Its owner keeps this
  `mirror.p2p.cluster.tag_precedence.Fact` in its store, with an image. It is in the tag's group too, and does not
  expire.
- *incomplete*: `L<algorithm><digest>`. Its owner has the manifest of a tagged image, but not all of its layers.
- *switch*: `K<at><1 or 0>`. Since then anything is mirrored, or nothing. All of them are one group; the latest counts.
- *switcher*: `W<at><1 or 0><who>`. Who brought the switch into this state. All are one group.
- *protection*: `P<rules>`. Its owner protects these registries: see `mirror.p2p.cluster.protection`. All are one group.
- *use*: `U<algorithm><digest><registry>/<name>:<tag>`. A container of its owner uses the image; without a tag where the
  pod names the digest. All are one group, with the elements in `UseWord`.
- *update*: begins with `R`. A rollout is under way: see `mirror.p2p.cluster.image_updates`. All are one group.
- *proof*: begins with `J`. A registry served an object anonymously: see `mirror.ci.proofs`.

An agent passes over what begins with another byte, so a new kind of element does not disturb those of earlier releases.

`<algorithm>` is one byte, the digest its raw bytes, so a content element is 33 bytes for sha256.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final

from mirror.core.oci import Digest, InvalidReferenceError, Tag, parse_image_name
from mirror.p2p.cluster.tag_precedence import SKEW_S_MAX, Fact, Origin

if TYPE_CHECKING:
    from mirror.core.oci import Repository

SWITCH_GROUP: Final = b"K"
"""No tag's group: that has a slash and a colon."""

SWITCHER_GROUP: Final = b"W"
PROTECTION_GROUP: Final = b"P"
USE_GROUP: Final = b"U"
UPDATE_GROUP: Final = b"R"
PUSH_GROUP: Final = b"H"
"""What nodes report about pushed images; see `mirror.push.catalog`."""
DRAINED_KEY: Final = PUSH_GROUP + b'["drained"]'
"""Its owner takes no copies of pushed images, because `skvaller drain` was run there."""

_ALGORITHMS: Final = {"sha256": b"\x01", "sha512": b"\x02"}
_LENGTHS: Final = {1: ("sha256", 32), 2: ("sha512", 64)}
_AT_BYTES: Final = 8
_TAG_GROUP: Final = re.compile(rb"[!-~]+/[!-~]+")
_FACT: Final = re.compile(rb"N([a-z]+) (\d{1,18}) ([!-~]+) ([!-~]+) (%s)" % _TAG_GROUP.pattern)


def object_name(registry: str, digest: Digest) -> str:
    """What an object is called among members: what is in flight is shared in the name of one registry only."""
    return f"{registry} {digest}"


def content_key(digest: Digest) -> bytes:
    """The element that says that its owner has the object."""
    return _ALGORITHMS[digest.algorithm] + bytes.fromhex(digest.hex)


def content_prefix(short: str) -> bytes:
    """What the elements begin with of all digests that begin with `short`, such as sha256:0123; a last odd digit is
    left out."""
    algorithm, _, digits = short.partition(":")
    return _ALGORITHMS[algorithm] + bytes.fromhex(digits[: len(digits) // 2 * 2])


def content_digest(key: bytes) -> Digest:
    """The digest in a content element."""
    return Digest(_LENGTHS[key[0]][0], key[1:].hex())


def incomplete_key(image: Digest) -> bytes:
    """The element that says that its owner cannot serve all layers of an image."""
    return b"L" + content_key(image)


def fact_key(group: bytes, fact: Fact) -> bytes:
    """The element that states a fact about a tag. Stores keep the same bytes, so they are printable."""
    return f"N{fact.origin.value} {fact.at_ms} {fact.digest or '-'} {','.join(fact.platforms) or '-'} ".encode() + group


def parse_fact(key: bytes) -> tuple[bytes, Fact] | None:
    """The tag's group and the fact in an element; None for another element. (Any member can send anything.)"""
    if match := _FACT.fullmatch(key):
        origin, at_ms, digest, platforms = (each.decode() for each in match.groups()[:4])
        with suppress(ValueError):
            return match[5], Fact(
                Origin(origin),
                int(at_ms),
                None if digest == "-" else Digest.parse(digest),
                () if platforms == "-" else tuple(platforms.split(",")),
            )
    return None


def tag_group(repository: Repository, tag: Tag) -> bytes:
    """The group of all elements about one tag."""
    return f"{repository}:{tag}".encode()


def is_tag_group(group: bytes) -> bool:
    """Whether a fact can name this group. (Any member can send anything.)"""
    return _TAG_GROUP.fullmatch(group) is not None


def tag_of(group: bytes) -> tuple[Repository, Tag] | None:
    """The tag whose elements a group has; None for a group of something else. (Any member can send anything.)"""
    with suppress(InvalidReferenceError, UnicodeDecodeError):
        repository, reference = parse_image_name(group.decode())
        if isinstance(reference, Tag):
            return repository, reference
    return None


class TagFact(Enum):
    """What an element says of a tag; see above."""

    STORED = b"T"
    VERIFIED = b"V"
    INVALIDATED = b"I"


@dataclass(frozen=True, slots=True)
class TagElement:
    """One element about a tag; `digest` is None just for an invalidation."""

    word: TagFact
    at: int
    digest: Digest | None
    group: bytes

    @property
    def key(self) -> bytes:
        """The element's bytes."""
        digest = content_key(self.digest) if self.digest else b""
        return self.word.value + self.at.to_bytes(_AT_BYTES, "big") + digest + self.group

    @property
    def fact(self) -> Fact:
        """What the element states."""
        return Fact(_ORIGINS[self.word], self.at * 1000, self.digest)

    @classmethod
    def parse(cls, key: bytes) -> TagElement | None:
        """Read an element; None for one that is no tag. (Any member can send anything.)"""
        word = _WORDS.get(key[:1])
        if word is None or len(key) < 2 + _AT_BYTES:
            return None
        at, rest = int.from_bytes(key[1 : 1 + _AT_BYTES], "big"), key[1 + _AT_BYTES :]
        if word is TagFact.INVALIDATED:
            return cls(word, at, None, rest)
        algorithm, length = _LENGTHS.get(rest[0], ("", 0))
        raw, group = rest[1 : 1 + length], rest[1 + length :]
        if not length or len(raw) != length or not group:
            return None
        return cls(word, at, Digest(algorithm, raw.hex()), group)


_WORDS: Final = {word.value: word for word in TagFact}
_ORIGINS: Final = {
    TagFact.STORED: Origin.NAME,
    TagFact.VERIFIED: Origin.REGISTRY,
    TagFact.INVALIDATED: Origin.INVALIDATION,
}


@dataclass(frozen=True, slots=True)
class Known:
    """What the cluster knows of a tag, for this node's platform.

    `verified` is the registry's newest answer while a running agent vouches for it; only that makes a tag fresh.
    `stored` is what the tag means without it. `meaning` is the fact that `mirror.p2p.cluster.tag_precedence.decide`
    chose among `facts`, and `recalled` says that the tag was invalidated since.
    """

    verified: Digest | None = None
    verified_at: int = 0
    stored: Digest | None = None
    invalidated_at: int = 0
    meaning: Fact | None = field(default=None, compare=False)
    facts: tuple[Fact, ...] = field(default=(), compare=False)
    recalled: bool = field(default=False, compare=False)

    @property
    def last(self) -> Digest | None:
        """What the tag means when the registry cannot say."""
        return self.meaning.digest if self.meaning else self.verified or self.stored

    @property
    def shown(self) -> Digest | None:
        """The same; or, if no import runs on this node, the newest one for any platform."""
        if self.meaning or self.last:
            return self.last
        newest = max((each for each in self.facts if each.digest), key=lambda each: each.at_ms, default=None)
        return newest.digest if newest else None

    @property
    def answer(self) -> Fact | None:
        """The newest push, removal or answer of the registry."""
        return self.meaning if self.meaning and self.meaning.is_answer else None

    def next_at_ms(self, now: float) -> int:
        """The date for a new answer: after the newest known one, also if that came from a clock that is ahead."""
        now_ms, answer = int(now * 1000), self.answer
        return max(now_ms, answer.at_ms + 1) if answer and not answer.is_future(now_ms) else now_ms

    def date_of_answer(self, digest: Digest, asked_at: float) -> float:
        """The date for the registry's answer to a question that was asked with this knowledge.

        Elements count whole seconds, and clocks differ. The answer still has to outrank what it contradicts.
        """
        at = max(asked_at, self.invalidated_at + 1)
        if self.answer and self.answer.digest != digest and not self.answer.is_future(int(asked_at * 1000)):
            at = max(at, self.answer.at_ms // 1000 + 1)
        return at

    def fresh(self, now: float, ttl_s: float) -> Digest | None:
        """What it means, if that was verified less than `ttl_s` ago and not invalidated since."""
        is_fresh = now - ttl_s < self.verified_at <= now + SKEW_S_MAX and self.verified_at > self.invalidated_at
        return self.verified if is_fresh else None


@dataclass(frozen=True, slots=True, order=True)
class SwitchElement:
    """One state of the kill switch of all nodes; the greatest counts."""

    at: int
    mirroring: bool

    @property
    def key(self) -> bytes:
        """The element's bytes."""
        return SWITCH_GROUP + self.at.to_bytes(_AT_BYTES, "big") + (b"1" if self.mirroring else b"0")

    @classmethod
    def parse(cls, key: bytes) -> SwitchElement | None:
        """Read an element; None for one that is no switch. (Any member can send anything.)"""
        if key[:1] != SWITCH_GROUP or len(key) != 2 + _AT_BYTES or key[-1:] not in b"10":
            return None
        return cls(int.from_bytes(key[1:-1], "big"), key[-1:] == b"1")


class UseWord(Enum):
    """What a member says of images in use besides naming them."""

    WANTED = USE_GROUP + b"\0wanted"
    """It wants to know what others use."""
    TOLD = USE_GROUP + b"\0told"
    """It has named all that it uses."""
    NEW = USE_GROUP + b"\0new"
    """It has joined lately: what it uses does not say yet what nodes use."""
    COPIES = USE_GROUP + b"\0copies"
    """It fetches images of which there are too few copies."""


@dataclass(frozen=True, slots=True, order=True)
class Use:
    """An image that containers use: the digest of its root, and its name in the way of `mirror.prefetch.jobs`."""

    image: str
    digest: Digest

    @property
    def key(self) -> bytes:
        """The element's bytes."""
        return USE_GROUP + content_key(self.digest) + self.image.removesuffix(f"@{self.digest}").encode()

    @classmethod
    def parse(cls, key: bytes) -> Use | None:
        """Read an element; None for one that is no use. (Any member can send anything.)"""
        algorithm, length = _LENGTHS.get(key[1], ("", 0)) if key[:1] == USE_GROUP and len(key) > 2 else ("", 0)
        raw, name = key[2 : 2 + length], key[2 + length :]
        if not length or len(raw) != length:
            return None
        digest = Digest(algorithm, raw.hex())
        with suppress(InvalidReferenceError, UnicodeDecodeError):
            text = name.decode()
            tagged = ":" in text.rpartition("/")[2]
            repository, reference = parse_image_name(text if tagged else f"{text}@{digest}")
            use = cls(f"{repository}{':' if tagged else '@'}{reference}", digest)
            return use if use.key == key else None
        return None


def group_of(key: bytes) -> bytes | None:
    """Tells gossip's index which elements to find by name."""
    if element := TagElement.parse(key):
        return element.group
    if noted := parse_fact(key):
        return noted[0]
    if key[:1] in {PROTECTION_GROUP, SWITCHER_GROUP, USE_GROUP, UPDATE_GROUP, PUSH_GROUP}:
        return key[:1]
    return SWITCH_GROUP if SwitchElement.parse(key) else None
