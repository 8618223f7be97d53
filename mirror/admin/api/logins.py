"""Reports where the agent logs in on behalf of its clients. The report has neither user names nor passwords."""

from typing import TYPE_CHECKING, Final

from mirror.core.threads import in_thread_or_here
from mirror.prefetch.credentials import list_scopes

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.admin.api.handler import Answer
    from mirror.config.settings.settings import Settings
    from mirror.pull.policy import Policy

SETTINGS: Final = ("registry_auth_file", "cache_auth_file")
"""The files whose logins the agent uses for the requests of this node's clients."""


def answer_logins(settings: Settings, policy: Callable[[], Policy]) -> Answer:
    """Return the handler of `/-/api/logins`.

    For each of the `SETTINGS` that is set, `files` lists the file's hosts, with their paths if they have any.
    Those of registries with `authorize = "upstream"`, where the agent does not log in, are under `protected`, and the
    others under `open`.
    """

    async def answer(_query: object) -> object:
        found: dict[str, dict[str, list[str]]] = {}
        for setting in SETTINGS:
            if file := getattr(settings, setting):
                scopes = found[setting] = {"open": [], "protected": []}
                for scope in await in_thread_or_here(list_scopes, file, setting):
                    scopes["protected" if policy().forbids_logins(scope.partition("/")[0]) else "open"].append(scope)
        return {"files": found}

    return answer
