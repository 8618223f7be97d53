"""Watches the agent's auth files, to know which images have a login and when that login changes.

A refused job pauses for hours, because failed logins can lock an account. Only a changed login is a reason to try
sooner. So this module compares the logins of each image: a file may be rewritten with the same content, or only to
renew another registry's token.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from mirror.core.oci import parse_image_name
from mirror.core.threads import in_thread_or_here
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch.credentials import WITHOUT_LOGIN, best_login, keys_with, read_entries
from mirror.upstream.login_hosts import login_name

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path
    from typing import NoReturn

    from mirror.config.settings.settings import Settings
    from mirror.core.oci import Repository
    from mirror.prefetch.credentials import Login
    from mirror.prefetch.jobs import IsCured
    from mirror.upstream.endpoints import Registries

    Files = Mapping[str, dict[str, Any]]
    """The `auths` of each file, by its setting."""

POLL_INTERVAL_S: Final = 4.0

_PREFETCH: Final = "prefetch_auth_file"
_CACHE: Final = "cache_auth_file"
_REGISTRY: Final = "registry_auth_file"
_SETTINGS: Final = (_PREFETCH, _CACHE, _REGISTRY)
_REFUSALS: Final = frozenset({Obstacle.REFUSED, Obstacle.DELETED})
"""Some registries refuse a private image with a 404."""


class LoginFiles:
    """The last valid content of the auth files that prefetching and spare copies use.

    `is_open` returns whether a registry has `authorize = "open"`.
    """

    def __init__(
        self, settings: Callable[[], Settings], registries: Registries, is_open: Callable[[str], bool]
    ) -> None:
        self._is_open = is_open
        self._settings = settings
        self._registries = registries
        self._files: Files = {}
        self._versions: dict[str, tuple[int, ...]] = {}

    async def watch(self, retry: Callable[[IsCured], None]) -> NoReturn:
        """Call `retry` after each change, until cancelled."""
        if not self._files:  # a second run must notice what has changed since the first
            await self._reload()
        while True:
            before = self._files
            await self._reload()
            # This comes first, so that an attempt that has begun with the old login has failed by then.
            await asyncio.sleep(to_tick(POLL_INTERVAL_S))
            if self._files != before:
                retry(partial(self._is_cured, before))

    def file_for(self, repository: Repository, *, is_requested: bool) -> tuple[Path | None, str]:
        """Return the auth file for a job, and its setting. `is_requested` is whether the operator has named the image.

        Anyone who can create a workload can name an image for a spare copy. That is harmless unless the registry is
        open, where every client would get the copy.
        """
        settings = self._settings()
        if settings.prefetch_auth_file and (is_requested or not self._is_open(repository.registry)):
            return settings.prefetch_auth_file, _PREFETCH
        return settings.registry_auth_file if is_requested else None, _REGISTRY

    def setting_for(self, image: str, *, is_requested: bool = False) -> str:
        """Return the setting whose file has a login for an image's registry, or "".

        `is_requested` is as for `file_for`.
        """
        repository = parse_image_name(image)[0]
        has_own_file = self.file_for(repository, is_requested=is_requested)[1] == _PREFETCH
        return self._find_setting(repository, has_own_file=has_own_file)

    async def uses_pull_secret(self, image: str) -> bool:
        """Whether `prefetch_auth_file` has a login for an image now, and the image's registry is not open."""
        await self._reload()
        return self.setting_for(image) == _PREFETCH

    async def pull_secret(self, repository: Repository) -> str | None:
        """Return the Basic header that `prefetch_auth_file` has for a repository. `watch` must be running."""
        login = best_login(self._files.get(_PREFETCH, {}), repository)
        return login.header if login else None

    def explain(self, image: str, reason: str) -> str:
        """Correct the reason for a job's failure. A job cannot see that the agent has added a login to its requests."""
        anonymous = f"refuses it {WITHOUT_LOGIN}"
        setting = self._find_setting(parse_image_name(image)[0], has_own_file=False) if anonymous in reason else ""
        return reason.replace(anonymous, f"refuses the agent's credentials in {setting}") if setting else reason

    def _find_setting(self, repository: Repository, *, has_own_file: bool) -> str:
        registry = repository.registry
        registries = self._registries
        endpoint = registries.endpoints(registry)[-1]
        name = login_name(registries, repository, endpoint)
        lookups = [(_PREFETCH, repository), (_PREFETCH, name)] if has_own_file else []
        if registries.login_host(registry, endpoint):
            if registries.is_cache(registry, endpoint):
                lookups.append((_CACHE, name))
            lookups.append((_REGISTRY, name))
        return next((setting for setting, each in lookups if best_login(self._files.get(setting, {}), each)), "")

    def _is_cured(self, before: Files, image: str, obstacle: Obstacle) -> bool:
        return obstacle in _REFUSALS and not self._entries(self._files, image) <= self._entries(before, image)

    def _entries(self, files: Files, image: str) -> set[tuple[str, str, Login]]:
        """Return the logins of an image's hosts with all their keys, because a token server may need one too."""
        repository = parse_image_name(image)[0]
        endpoints = self._registries.endpoints(repository.registry)
        names = {repository, *(login_name(self._registries, repository, each) for each in endpoints)}
        return {
            (setting, key, login)
            for setting, entries in files.items()
            for login in filter(None, (best_login(entries, name) for name in names))
            for key in keys_with(entries, login)
        }

    async def _reload(self) -> None:
        paths = {setting: path for setting in _SETTINGS if (path := getattr(self._settings(), setting))}
        self._files = await in_thread_or_here(self._read, paths) if paths else {}

    def _read(self, paths: Mapping[str, Path]) -> Files:
        """A file keeps its last content while it is missing or invalid, as it is in the middle of a rewrite."""
        files = {setting: self._files.get(setting, {}) for setting in paths}
        for setting, path in paths.items():
            with suppress(OSError):
                status = path.stat()
                version = status.st_dev, status.st_ino, status.st_ctime_ns, status.st_size
                if version != self._versions.get(setting) and (entries := read_entries(path, setting)) is not None:
                    files[setting] = entries
                self._versions[setting] = version
        return files
