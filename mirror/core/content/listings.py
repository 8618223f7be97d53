"""Content discovery: the tags of a repository, and the manifests that refer to one of its manifests.

Only the registry has the complete lists. The agent therefore forwards each request with the client's credentials, and
caches nothing. It rewrites the link to the next page, so that the client requests the next page from the mirror too. If
the registry is down, `mirror.pull.offline_listings` responds instead.

Source: OCI distribution-spec 1.1, "Content Discovery" ("Listing Tags", "Listing Referrers").
"""

import re
from codecs import BOM_UTF8
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol
from urllib.parse import parse_qsl, urlencode, urlsplit

import orjson

from mirror.core.oci import Digest, Repository

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mirror.core.content.http_response import Headers

LISTING_BYTES_MAX: Final = 32 * 1024 * 1024
"""The maximum size of a page from a registry. It is enough for half a million tags, because some registries ignore the
requested page size.
"""

TAGS_MAX: Final = 10_000
"""The maximum number of tags on a page that the agent builds itself, which then has at most 1.3 MB."""

_VALUE = r'"((?:[^"\\]|\\.)*)"|([^\s;,"]+)'
_LINK = re.compile(rf'<([^<>]*)>((?:\s*;\s*[^\s;=,"]+(?:\s*=\s*(?:{_VALUE}))?)*)')
_PARAMETER = re.compile(rf';\s*([^\s;=,"]+)\s*=\s*(?:{_VALUE})')


@dataclass(frozen=True, slots=True)
class ListingRequest:
    """A request for a list. `query` is the client's query (`n`, `last`, `artifactType`) without the registry's name.

    `subject` is the digest whose referrers are requested, or None for the tags. `authorization` is left out of `repr`,
    as in `mirror.core.content.source.Request`.
    """

    repository: Repository
    subject: Digest | None = None
    query: tuple[tuple[str, str], ...] = ()
    authorization: str | None = field(default=None, repr=False)
    user_agent: str = field(default="", compare=False)

    @property
    def path(self) -> str:
        """The path of the list at its registry, with the query."""
        path = f"/v2/{self.repository.name}/" + (f"referrers/{self.subject}" if self.subject else "tags/list")
        return f"{path}?{urlencode(self.query)}" if self.query else path


@dataclass(frozen=True, slots=True)
class Listing:
    """One page of a list.

    - `filters` names the filters that the registry applied.
    - `next_query` is the query that requests the next page, or empty on the last page.
    - `warning` is the agent's own message for the user.
    - `warnings` are the registry's Warning headers, unchanged.
    """

    media_type: str
    body: bytes
    filters: str = ""
    next_query: tuple[tuple[str, str], ...] = ()
    warning: str = ""
    warnings: tuple[str, ...] = ()

    @classmethod
    def read(cls, headers: Headers, body: bytes) -> Listing:
        """Build a page from a registry's response. Headers that cannot be parsed are ignored."""
        return cls(
            headers.get("Content-Type", "application/json"),
            body.removeprefix(BOM_UTF8),
            headers.get("OCI-Filters-Applied", ""),
            _next_query(headers.getall("Link", ())),
            warnings=tuple(headers.getall("Warning", ())),
        )

    @classmethod
    def of_tags(cls, name: str, tags: Iterable[str], query: Iterable[tuple[str, str]], warning: str = "") -> Listing:
        """Build the page of a repository's tags that a query selects with `n` and `last`."""
        parameters = dict(query)
        number = parameters.get("n", "")
        wanted = min(int(number), TAGS_MAX) if re.fullmatch("[0-9]{1,18}", number) else TAGS_MAX
        following = sorted(tag for tag in tags if tag > parameters.get("last", ""))
        page = following[:wanted]
        more = (("n", str(wanted)), ("last", page[-1])) if 0 < len(page) < len(following) else ()
        return cls("application/json", orjson.dumps({"name": name, "tags": page}), next_query=more, warning=warning)

    def headers(self, path: str, query: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Return the response headers for a client that requested `path`.

        `query` is added to the link to the next page. It has the parameter that names the registry, if the client sent
        one.
        """
        headers = {"Content-Type": self.media_type}
        if self.filters:
            headers["OCI-Filters-Applied"] = self.filters
        warnings = (*self.warnings, *([f'299 - "{self.warning}"'] if self.warning else []))
        if warnings:
            headers["Warning"] = ", ".join(warnings)
        if self.next_query:
            following = urlencode([*self.next_query, *query], errors="surrogateescape")
            headers["Link"] = f'<{path}?{following}>; rel="next"'
        return headers


def _next_query(links: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """Return the query of the link to the next page, if a Link header has one (RFC 8288, section 3)."""
    for target, parameters, *_ in (match for link in links for match in _LINK.findall(link)):
        for name, quoted, plain in _PARAMETER.findall(parameters):
            if name.lower() == "rel" and "next" in (quoted or plain).lower().split():
                with suppress(ValueError):  # not a URL
                    return tuple(parse_qsl(urlsplit(target).query))
    return ()


class Lists(Protocol):
    """A source of tag and referrer lists."""

    async def list(self, request: ListingRequest) -> Listing:
        """Get one page of a list. Raises `SourceError`."""
        ...
