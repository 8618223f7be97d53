"""`mirror.core.notifier.Notifier` under its former names."""

from __future__ import annotations

from mirror.core.notifier import Notifier


class Bell(Notifier):
    """Wakes every task that waits for a change."""

    ring = Notifier.notify
