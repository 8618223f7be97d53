"""Gossips the platforms of this node's pushed images, so that any node can list them without reading a manifest."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from mirror.push.catalog import REASON_CHARACTERS_MAX, Name, Report, ReportKind
from mirror.push.variants import platforms, variants

if TYPE_CHECKING:
    from collections.abc import Collection

    from mirror.core.oci import Digest, Kind
    from mirror.push.directory import Directory
    from mirror.push.reports import Reports


class PlatformReports:
    """Publishes a report with the platforms of a pushed image, whenever its name is pushed or changed on this node.

    If the name is removed, or the platforms cannot be read, the report is withdrawn. For an image without a report,
    `skvaller images` reads the manifests itself.
    """

    def __init__(self, reports: Reports, directory: Directory) -> None:
        self._reports = reports
        self._directory = directory
        self._pending: asyncio.Queue[Name] = asyncio.Queue()
        directory.watch(self._pending.put_nowait)

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            name = await self._pending.get()
            record = self._directory.records.get(name)
            reports = []
            if record is not None and record.digest is not None:
                # The image may be gone or damaged, or the client may have pushed unexpected JSON. None of these errors
                # may stop the agent.
                with suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
                    text = await self._directory.files.run(self._read, record.digest, self._directory.objects(record))
                    if text.isascii() and text.isprintable() and len(text) <= REASON_CHARACTERS_MAX:
                        reports.append(Report(ReportKind.PLATFORMS, "", record, text))
            self._reports.publish(name, "platforms", reports)

    def _read(self, root: Digest, objects: Collection[Digest]) -> str:
        def read(_kind: Kind, digest: Digest) -> bytes:
            return self._directory.files.blob(digest).read_bytes()

        return ",".join(platforms(variants(root, read, objects.__contains__)))
