"""The settings in force: what can be changed while the agent runs is, and nothing that is under way is dropped.

The configuration file, containerd's hosts.toml files and the certificates that either names are looked at every
`POLL_S`, and read again when they changed; SIGHUP reads them at once. (A look costs some system calls. It also sees
what notifications would not: a ConfigMap's files change by a link in another directory.) What cannot be read is told,
changes nothing, and is tried again at each look.

`RELOADED` names the settings that change. The others need a restart, and the log says so. The kill switch is one of
them; it can also be thrown by hand (`mirror.admin.api.control`).
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, Final

from mirror.config.runtimes.existing_hosts import host_files, take_over
from mirror.config.settings.settings import Settings
from mirror.config.settings.spelling import other_names
from mirror.core.options import SettingsError
from mirror.core.threads import in_thread_or_here
from mirror.core.ticks import to_tick
from mirror.pull.policy import Policy
from mirror.upstream.endpoints import Registries

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from mirror.core.observability.metrics import LiveObserver
    from mirror.p2p.cluster.protection import Protection
    from mirror.upstream.endpoints import ExistingHosts

POLL_S: Final = 2.0
"""Less sees a change sooner, at some system calls a second more."""

RELOADED: Final = frozenset(
    {
        "mirroring",
        "registries",
        "registries_dir",
        "log_level",
        "prefetch_images",
        "prefetch_disk_percent_max",
        "prefetch_auth_file",
        "prefetch_rollouts",
        "prefetch_join_percent",
        "prefetch_copies",
    }
)

log = logging.getLogger("mirror.live")


class LiveSettings:
    """`settings` at first, and then what `load` gives (it raises `SettingsError`). `file` is where they come from.

    Making one reads the hosts.toml files, and blocks while it does.
    """

    def __init__(
        self, settings: Settings, load: Callable[[], Settings], file: Path | None, observer: LiveObserver
    ) -> None:
        self._settings = self._at_start = settings
        self._load = load
        self._file = file
        self._observer = observer
        self._wanted = asyncio.Event()
        self._refusal = ""
        """Why what the files say is not in force."""
        self._mirroring = settings.mirroring
        self._policy = Policy()
        self.registries = Registries({})
        self._apply(settings, _taken(settings))

    @property
    def settings(self) -> Settings:
        """What the files say now; of it only what `RELOADED` names is in force without a restart."""
        return self._settings

    @property
    def policy(self) -> Policy:
        """The rules in force."""
        return self._policy

    def reloaded(self) -> dict[str, object]:
        """The values in force of the settings that change without a restart."""
        return {name: getattr(self._settings, name) for name in RELOADED} | {"mirroring": self._mirroring}

    def state(self) -> dict[str, Any]:
        """Where the settings differ from the `file`: why it is `refused`, and which settings `need_restart`."""
        return {"file": str(self._file or ""), "refused": self._refusal, "need_restart": self._need_restart()}

    @property
    def mirroring(self) -> bool:
        """Whether anything is mirrored, as far as this agent's own kill switch goes."""
        return self._mirroring

    def switch(self, *, on: bool) -> None:
        """Throw the kill switch, until it is thrown again or the setting changes."""
        if on != self._mirroring:
            log.warning("mirroring is %s", "on" if on else "off: every pull is answered with 404")
        self._mirroring = on
        self._policy = replace(self._policy, mirroring=on)

    def protect(self, others: Protection) -> None:
        """Protect also what other members do."""
        if others != self._policy.others:
            self._policy = replace(self._policy, others=others)

    def reload(self) -> None:
        """Read the settings again, soon."""
        self._wanted.set()

    async def watch(self) -> None:
        """Keep to what the files say, for as long as the agent runs."""
        seen = await in_thread_or_here(self._signature)
        await self._read_again(only_changes=True)  # the files were read before the agent started, which takes seconds
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._wanted.wait(), to_tick(POLL_S))
            now = await in_thread_or_here(self._signature)
            if self._wanted.is_set() or now != seen:
                self._wanted.clear()
                # What changes while this is read is read again at the next look, and so are files that are new to us.
                seen = now
                await self._read_again()
            elif self._refusal:
                # It can be for a file that only the refused settings name: that one is not among those looked at.
                await self._read_again(told=self._refusal)

    async def _read_again(self, told: str = "", *, only_changes: bool = False) -> None:
        """Put in force what the files say; a refusal that was `told` already is not told again."""
        try:
            settings = await in_thread_or_here(self._load)
        except SettingsError as error:
            self._refusal = str(error)
            if self._refusal != told:
                self._observer.reloaded(good=False)
                log.error("the settings stay as they are: %s", error)
            return
        self._refusal = ""
        taken = await in_thread_or_here(_taken, settings)
        if only_changes and (settings, taken) == (self._settings, self._taken):
            return
        if settings.mirroring != self._settings.mirroring:
            self._mirroring = settings.mirroring
        waiting = self._need_restart()
        self._apply(settings, taken)
        for name in self._need_restart():
            if name not in waiting:
                log.warning("%s has changed: that needs a restart", name)
        self._observer.reloaded(good=True)
        log.info("the settings were read again")

    def _need_restart(self) -> list[str]:
        names = (setting.name for setting in fields(Settings) if setting.name not in RELOADED)
        return [name for name in names if getattr(self._settings, name) != getattr(self._at_start, name)]

    def _apply(self, settings: Settings, taken: Mapping[str, ExistingHosts]) -> None:
        self._settings, self._taken = settings, taken
        for remark in other_names(settings.registries):
            log.warning("%s", remark)
        rules = {name: each.policy for name, each in settings.registries.items()}
        self._policy = Policy(rules, others=self._policy.others)
        places = {name: each.endpoints for name, each in settings.registries.items() if each.endpoints}
        self.registries.replace(places, taken, self._is_protected)
        logging.getLogger().setLevel(settings.log_level.upper())
        self.switch(on=self._mirroring)

    def _is_protected(self, registry: str) -> bool:
        """As of now: what others protect changes without a change of the files."""
        return self._policy.is_protected(registry)

    def _signature(self) -> frozenset[tuple[Path, int, int]]:
        """What tells whether a file changed. Blocks."""
        files = [self._file] if self._file else []
        files += [*host_files(self._settings.registries_dir), *self.registries.files]
        states = set()
        for file in files:
            with suppress(OSError):
                status = file.stat()
                states.add((file, status.st_mtime_ns, status.st_ino))
        return frozenset(states)


def _taken(settings: Settings) -> Mapping[str, ExistingHosts]:
    return take_over(settings.registries_dir, settings.client_port)
