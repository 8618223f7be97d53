"""What each answer of a registry proves, and which further questions it takes."""

from dataclasses import replace
from itertools import product

import pytest

from mirror.pull.access.proof import Asker, Evidence, Fact, Others, Proof, Question, Scope, prove

CHECK, IDENTITY, ANONYMOUS, PASSWORD, TOKEN, NOT_YET = Asker
SERVED, REFUSED, NONE, LIST_REFUSED, UNANSWERED = Others
NOTHING, ALLOWED, DENIED, BLOCKED, DELETED = map(Proof, Fact)
THIS_OBJECT = Proof(Fact.ALLOWED, Scope.OBJECT)
SUSPENDED = Proof(Fact.DENIED, Scope.REGISTRY)
GRANT = "has_grant has_any_grant"
NODE = {"refuses_node": True}
NOT_NODE = {"refuses_node": False}

# Who asked, the status, what is known, the answers to exactly the questions that are asked, and the proof.
TABLE = {
    "a manifest is served": (PASSWORD, 200, "", {}, ALLOWED),
    "a blob is served, perhaps under any name": (PASSWORD, 200, "is_blob", {}, THIS_OBJECT),
    "one tag is served anonymously, after a refusal": (ANONYMOUS, 200, "is_restricted", {}, THIS_OBJECT),
    "a password gets what all get": (PASSWORD, 200, "is_for_all", {}, THIS_OBJECT),
    "a blob is refused": (PASSWORD, 401, f"is_blob {GRANT}", {}, NOTHING),
    "a first challenge": (NOT_YET, 401, "", {}, NOTHING),
    "a bad request": (PASSWORD, 400, GRANT, {}, NOTHING),
    "Harbor blocks an image": (CHECK, 412, "", {}, BLOCKED),
    "Harbor blocks one of a few open images": (CHECK, 412, "is_restricted", {}, NOTHING),
    "a token server answers 412": (CHECK, 412, "at_token_server", {}, NOTHING),
    # 401
    "the token server refuses a password that has worked": (PASSWORD, 401, f"at_token_server {GRANT}", {}, SUSPENDED),
    "also after a long wait": (PASSWORD, 401, f"at_token_server token_is_old {GRANT}", {}, SUSPENDED),
    "it refuses that password for a new repository": (
        PASSWORD,
        401,
        "at_token_server has_any_grant",
        {"rejects_password": True},
        SUSPENDED,
    ),
    "it refuses a valid password another team's repository": (
        PASSWORD,
        401,
        "at_token_server has_any_grant",
        {"rejects_password": False},
        DENIED,
    ),
    "it refuses a guess": (PASSWORD, 401, "at_token_server", {}, DENIED),
    "it has issued an anonymous token for the password": (PASSWORD, 401, f"token_is_anonymous {GRANT}", {}, SUSPENDED),
    "a registry without tokens no longer knows it": (PASSWORD, 401, GRANT, {"rejects_password": True}, SUSPENDED),
    "the password has lost one permission": (PASSWORD, 401, GRANT, {"rejects_password": False}, DENIED),
    "the token may have expired": (PASSWORD, 401, f"token_is_old {GRANT}", {}, NOTHING),
    "an anonymous token is refused": (CHECK, 401, "has_grant", {}, DENIED),
    "the identity is refused": (IDENTITY, 401, "", {}, DENIED),
    # 403
    "a banned node tries a password": (PASSWORD, 403, GRANT, NODE, NOTHING),
    "a banned node asks the token server": (PASSWORD, 403, f"at_token_server {GRANT}", NODE, NOTHING),
    "a banned node asks about a public repository": (CHECK, 403, "has_grant", NODE, NOTHING),
    "a banned node is the first to ask": (CHECK, 403, "", NODE, NOTHING),
    "a banned node tries its identity": (IDENTITY, 403, "", NODE, NOTHING),
    "the token server forbids one repository": (PASSWORD, 403, f"at_token_server {GRANT}", NOT_NODE, DENIED),
    "the identity lacks a permission": (IDENTITY, 403, "", NOT_NODE, DENIED),
    "a stranger is forbidden": (PASSWORD, 403, "", {}, DENIED),
    "one image is forbidden": (PASSWORD, 403, GRANT, NOT_NODE | {"others": SERVED}, BLOCKED),
    "all images are forbidden": (PASSWORD, 403, GRANT, NOT_NODE | {"others": REFUSED}, DENIED),
    "no list contradicts the refusal": (PASSWORD, 403, GRANT, NOT_NODE | {"others": UNANSWERED}, DENIED),
    "one public image is forbidden": (CHECK, 403, "has_grant", NOT_NODE | {"others": SERVED}, BLOCKED),
    "a check is repeated if the list fails": (CHECK, 403, "has_grant", NOT_NODE | {"others": UNANSWERED}, NOTHING),
    "no other public image is listed": (CHECK, 403, "has_grant", NOT_NODE | {"others": NONE}, DENIED),
    "a login gets the forbidden image": (CHECK, 403, "needs_login has_grant", NOT_NODE, DENIED),
    "the same at a host without challenges": (CHECK, 403, "needs_login !has_logged_in", NOT_NODE, DENIED),
    "only another tag is open": (CHECK, 403, "is_restricted", NOT_NODE | {"others": SERVED}, DENIED),
    # 404
    "the digest is held only under another name": (PASSWORD, 404, GRANT, {}, NOTHING),
    "a cache lacks it": (CHECK, 404, "!is_last_host", {}, NOTHING),
    "the token server has another path": (CHECK, 404, "at_token_server", {}, NOTHING),
    "a lifecycle rule has deleted the identity's image": (IDENTITY, 404, "is_linked", {}, NOTHING),
    "a private image is deleted": (PASSWORD, 404, f"is_linked {GRANT}", {"others": SERVED}, DELETED),
    "the last one is deleted": (PASSWORD, 404, f"is_linked {GRANT}", {"others": NONE}, DELETED),
    "the password may not list tags": (PASSWORD, 404, f"is_linked {GRANT}", {"others": LIST_REFUSED}, NOTHING),
    "the list fails": (PASSWORD, 404, f"is_linked {GRANT}", {"others": UNANSWERED}, NOTHING),
    "the repository is hidden": (PASSWORD, 404, f"is_linked {GRANT}", {"others": REFUSED}, DENIED),
    "a stranger gets an empty list": (PASSWORD, 404, "is_linked", {"others": NONE}, NOTHING),
    "a new client gets another private image": (
        TOKEN,
        404,
        "is_linked",
        {"others": SERVED, "others_are_public": False},
        DELETED,
    ),
    "a stranger gets an open tag": (PASSWORD, 404, "is_linked", {"others": SERVED, "others_are_public": True}, NOTHING),
    "a public image is deleted": (CHECK, 404, "", {"others": SERVED}, DELETED),
    "the last public image is deleted": (CHECK, 404, "has_grant", {"others": NONE}, DELETED),
    "an emptied repository allows pulls": (CHECK, 404, "token_allows_pulls", {"others": NONE}, DELETED),
    "it allows pulls and no lists": (CHECK, 404, "token_allows_pulls", {"others": LIST_REFUSED}, DELETED),
    "the list of a check fails": (CHECK, 404, "token_allows_pulls", {"others": UNANSWERED}, NOTHING),
    "the listed images contradict the claims": (CHECK, 404, "token_allows_pulls", {"others": REFUSED}, DENIED),
    "an empty list hides a repository": (CHECK, 404, "", {"others": NONE}, DENIED),
    "a public repository is hidden now": (CHECK, 404, "has_grant", {"others": LIST_REFUSED}, DENIED),
    "a login gets the missing image": (CHECK, 404, "needs_login token_allows_pulls", {}, DENIED),
    "a host without logins lacks what a login got": (CHECK, 404, "needs_login !has_logged_in", {}, NOTHING),
    "a host without logins lacks it": (CHECK, 404, "!has_logged_in", {"others": REFUSED}, NOTHING),
    "an image is deleted beside open ones": (
        CHECK,
        404,
        "is_restricted token_allows_pulls",
        {"others": SERVED},
        Proof(Fact.DELETED, Scope.OBJECT),
    ),
    "the same at a host without logins": (
        CHECK,
        404,
        "is_restricted !has_logged_in",
        {"others": SERVED},
        Proof(Fact.DELETED, Scope.OBJECT),
    ),
    "a private tag is hidden beside an open one": (CHECK, 404, "is_restricted", {"others": SERVED}, DENIED),
}


@pytest.mark.parametrize(("asker", "status", "known", "answers", "proof"), TABLE.values(), ids=TABLE)
def test_an_answer_proves(asker, status, known, answers, proof):
    seen = Evidence(asker=asker, status=status, **{each.lstrip("!"): each[0] != "!" for each in known.split()})
    asked = []
    while isinstance(result := prove(seen), Question):
        asked.append(result.value)
        seen = replace(seen, **{result.value: answers[result.value]})
    assert (result, asked) == (proof, list(answers))


@pytest.mark.parametrize(
    ("status", "others", "flag", "proof"),
    [
        pytest.param(401, None, "refuses_node", DENIED, id="a 401 is no ban"),
        pytest.param(403, REFUSED, "token_is_old", DENIED, id="a 403 is no expiry"),
        pytest.param(404, SERVED, "needs_login", DELETED, id="only a check lacks a login"),
        pytest.param(403, SERVED, "is_restricted", BLOCKED, id="only a check is limited to open tags"),
        pytest.param(404, SERVED, "others_are_public", DELETED, id="a grant needs no private image"),
    ],
)
def test_evidence_for_another_case_changes_nothing(status, others, flag, proof):
    seen = Evidence(asker=PASSWORD, status=status, has_grant=True, is_linked=True, refuses_node=False, others=others)
    assert prove(seen) == prove(replace(seen, **{flag: True})) == proof


@pytest.mark.parametrize(("others", "proof"), [(SERVED, DENIED), (UNANSWERED, NOTHING)])
def test_a_forbidden_image_beside_open_ones_is_not_taken_for_deleted(others, proof):
    seen = Evidence(asker=CHECK, status=403, is_restricted=True, token_allows_pulls=True, refuses_node=False)
    assert prove(replace(seen, others=others)) == proof


def test_no_question_is_asked_twice_and_only_a_password_is_suspended():
    flags = ["has_grant", "has_any_grant", "is_linked", "at_token_server", "token_is_anonymous"]
    for asker, status, others, yes, *values in product(Asker, (401, 403, 404), Others, *[(False, True)] * 6):
        answers = {"refuses_node": yes, "rejects_password": yes, "others_are_public": yes, "others": others}
        proof = prove(Evidence(asker=asker, status=status, **dict(zip(flags, values, strict=True)), **answers))
        assert proof.fact is not Fact.ALLOWED
        assert proof.scope is Scope.REPOSITORY or (asker, status) == (PASSWORD, 401)
