"""Says what a registry's answer proves: a fact, and how far it reaches.

A status alone is often ambiguous. A 403 can refuse the node, the client or one image, and a 404 can hide a repository.
`prove` then returns a `Question` instead. The caller puts it to the registry (`mirror.pull.access.inquiry`), adds the
answer to the evidence, and calls again. So no request is sent unless it can change the result.

A proof concerns only who asked: that password or none, with the credentials that this node has added
(`mirror.pull.access.node_credentials`).

A registry that answers 403 to the whole cluster, also for `/v2/`, has refused the nodes, and revokes no grant.

This module has no I/O and no state.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from mirror.upstream.harbor import BLOCKED


class Asker(Enum):
    """Whose credentials the registry has seen, besides those of the node."""

    CHECK = auto()
    """None, in a request that the agent has made to find out whether a repository is public."""
    IDENTITY = auto()
    """The node's cloud identity, in a request that the agent has made."""
    ANONYMOUS = auto()
    """Those of a client that has no password."""
    PASSWORD = auto()
    TOKEN = auto()
    """A token whose owner is unknown."""
    NOT_YET = auto()
    """The client may have credentials that the registry has not seen, as before its first challenge."""


class Others(Enum):
    """Whether the asker gets the other images of a repository, as named by its list of tags."""

    SERVED = auto()
    REFUSED = auto()
    """The listed images are refused, or the list itself gets a 404."""
    NONE = auto()
    """The repository has no image to serve."""
    LIST_REFUSED = auto()
    UNANSWERED = auto()


class Question(Enum):
    """A further request. The value names the field of `Evidence` for its answer."""

    NODE = "refuses_node"
    PASSWORD = "rejects_password"  # noqa: S105 (no password)
    OTHERS = "others"
    PUBLIC = "others_are_public"


class Fact(Enum):
    """What is proven about the asker."""

    NOTHING = auto()
    ALLOWED = auto()
    DENIED = auto()
    BLOCKED = auto()
    """The asker may pull from the repository, but no client gets this image."""
    DELETED = auto()
    """The asker may pull from the repository, which no longer has this image."""


class Scope(Enum):
    """How far a fact reaches."""

    OBJECT = auto()
    REPOSITORY = auto()
    REGISTRY = auto()


class Proof(NamedTuple):
    """The result of `prove`."""

    fact: Fact
    scope: Scope = Scope.REPOSITORY


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """Who asked, what was asked, and the answers. `status` is 200 for any success."""

    asker: Asker
    status: int
    is_blob: bool = False
    at_token_server: bool = False
    is_last_host: bool = True
    """The runtime would ask no further host."""
    has_logged_in: bool = True
    """The request had an Authorization header, if only with an anonymous token."""

    has_grant: bool = False
    """The registry last let the asker pull from this repository."""
    has_any_grant: bool = False
    """It last let this password pull from some repository."""
    is_linked: bool = False
    """The cluster holds the requested digest under this repository's name."""
    is_restricted: bool = False
    """The asker is anonymous, and the repository may have images that only a login gets."""
    is_for_all: bool = False
    """The image is served without a password, or may be because others of this repository are."""
    needs_login: bool = False
    """A login has got this image, so it is neither deleted nor blocked for all."""

    token_is_old: bool = False
    token_is_anonymous: bool = False
    """The claims of the token name no user."""
    token_allows_pulls: bool = False
    """The claims of a token that the agent has fetched itself allow pulls from the repository."""

    refuses_node: bool | None = None
    """The server forbids this node everything."""
    rejects_password: bool | None = None
    """The server answers 401 to a login that names no repository."""
    others: Others | None = None
    others_are_public: bool | None = None
    """The other image that the asker gets is served without a password too."""


_NOTHING: Final = Proof(Fact.NOTHING)
_DENIED: Final = Proof(Fact.DENIED)
_SUSPENDED: Final = Proof(Fact.DENIED, Scope.REGISTRY)
_DELETED: Final = Proof(Fact.DELETED)
_BLOCKED: Final = Proof(Fact.BLOCKED)


def prove(seen: Evidence) -> Proof | Question:
    """Return the result of the first row that applies."""
    status = seen.status
    is_check = seen.asker is Asker.CHECK
    is_password = seen.asker is Asker.PASSWORD
    # A client's refusal is recorded only if it ends a grant. Otherwise it is not worth a further request.
    matters = seen.has_grant or is_check or seen.asker is Asker.IDENTITY
    may_suspend = status == 401 and is_password and seen.has_any_grant
    rows = (
        # Some caches find a blob under any name. Nexus and Artifactory can open single tags to all.
        (status == 200 and (seen.is_blob or seen.is_restricted or seen.is_for_all), Proof(Fact.ALLOWED, Scope.OBJECT)),
        (status == 200, Proof(Fact.ALLOWED)),
        (seen.is_blob or seen.asker is Asker.NOT_YET, _NOTHING),
        # Harbor reports a block only to those that may pull.
        (status == BLOCKED and not seen.at_token_server, _NOTHING if seen.is_restricted else _BLOCKED),
        (status not in {401, 403, 404}, _NOTHING),
        # A cache lacks the image, or a token server has another path.
        (status == 404 and (seen.at_token_server or not seen.is_last_host), _NOTHING),
        # A firewall or a ban of this node's address says nothing about the client or the repository.
        (status == 403 and matters and seen.refuses_node is None, Question.NODE),
        (status == 403 and seen.refuses_node, _NOTHING),
        # The token may just have expired.
        (status == 401 and seen.token_is_old and not seen.at_token_server, _NOTHING),
        # The token server no longer knows the password. Harbor's shows that with an anonymous token.
        (may_suspend and ((seen.at_token_server and seen.has_grant) or seen.token_is_anonymous), _SUSPENDED),
        # Some servers answer 401 also to a valid password that lacks a permission.
        (may_suspend and seen.rejects_password is None, Question.PASSWORD),
        (may_suspend and seen.rejects_password, _SUSPENDED),
        (status == 401 or seen.at_token_server, _DENIED),
        # From here on, a manifest has got 403 or 404. Lifecycle rules delete images that nodes still have.
        (seen.asker is Asker.IDENTITY, _DENIED if status == 403 else _NOTHING),
        (is_check and seen.needs_login, _DENIED if status == 403 or seen.has_logged_in else _NOTHING),
        (status == 403 and not matters, _DENIED),
        # The image was never in this repository, or the name is mistyped.
        (status == 404 and not (is_check or seen.is_linked), _NOTHING),
        # The image is blocked or deleted, or the whole repository is closed. Its other images tell which.
        (seen.others is None, Question.OTHERS),
    )
    if result := next((result for applies, result in rows if applies), None):
        return result
    if is_check and seen.is_restricted and seen.others is Others.SERVED:  # that may be one of a few open tags
        may_be_hidden = status == 403 or (seen.has_logged_in and not seen.token_allows_pulls)
        return _DENIED if may_be_hidden else Proof(Fact.DELETED, Scope.OBJECT)
    return _prove_forbidden(seen) if status == 403 else _prove_missing(seen)


def _prove_forbidden(seen: Evidence) -> Proof:
    if seen.others is Others.SERVED:
        return _BLOCKED
    return _NOTHING if seen.others is Others.UNANSWERED and seen.asker is Asker.CHECK else _DENIED


def _prove_missing(seen: Evidence) -> Proof | Question:
    others = seen.others
    is_check = seen.asker is Asker.CHECK
    is_newcomer = not (is_check or seen.has_grant)
    rows = (
        (others is Others.UNANSWERED, _NOTHING),
        # An image that all clients get does not show that this one is deleted, rather than hidden.
        (others is Others.SERVED and is_newcomer and seen.others_are_public is None, Question.PUBLIC),
        (others is Others.SERVED, _NOTHING if is_newcomer and seen.others_are_public else _DELETED),
        # Some registries send an empty list to clients that may not pull.
        (others is Others.NONE and seen.has_grant, _DELETED),
        (others is not Others.REFUSED and seen.token_allows_pulls, _DELETED),
        # A login that may pull need not be allowed to list tags.
        (others is not Others.REFUSED and not is_check, _NOTHING),
    )
    # A host that asks for no login hides nothing. Its 404 may come from a proxy whose registry has stopped.
    return next((result for applies, result in rows if applies), _DENIED if seen.has_logged_in else _NOTHING)
