"""The *resume loop*: a response body that continues from another source, at the same offset, when its source fails.

Once the runtime has received a status line, a response that breaks off can fail its pull. So the loop hides a change of
source from its *consumer*, which is the HTTP server or the writer of a transfer. The loop tracks how many bytes the
consumer has taken, and requests the rest as a range.

| if the current source | the loop |
|---|---|
| offers a better source (`Content.successor`) | continues from that source |
| breaks off, or is a peer that stops sending | opens the rest elsewhere, at most `RESUMES_MAX` times |
| ignores the range that the client asked for, and breaks off before it | raises `NoSourceLeftError` |
| starts after pieces that peers have sent meanwhile | tells the consumer to advance over those pieces |
| fails, and no source can continue | raises `NoSourceLeftError`; the consumer may `retry` for another client |

A source is *silent* if it has sent nothing for `SILENCE_S`. The cause may be a short loss of the uplink, which a pull
without a mirror survives because its TCP connection stays open. If the agent ended its response, the runtime would have
to open a new connection during the outage, and its pull would fail. So the loop is patient with silent sources:

- If the registry is silent, the loop keeps that connection, and searches for a *replacement* in the background. It
  continues with whichever delivers bytes first. If the search gives up, the loop closes the silent connection too.
- A peer can be silent because it is itself waiting for the registry. The loop keeps reading from such a peer. If the
  peer's response then breaks off, the loop searches for a replacement too.

A search retries for about `REGISTRY_SILENCE_S`, but only while no source can be reached (`_reopen_patiently`).
"""

import asyncio
import logging
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.content.chunks import PieceMapChunk, moved
from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.http_response import REGISTRY_SILENCE_S
from mirror.core.content.source import MemoryBody
from mirror.core.content.trace import StepKind
from mirror.core.errors import (
    CorruptError,
    LeftBehindError,
    NoBodyError,
    NoSourceLeftError,
    SourceError,
    TooSlowError,
    UnavailableError,
    UnusableError,
)
from mirror.core.oci import ByteRange

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from mirror.core.content.chunks import Chunk
    from mirror.core.content.source import Content, Request, Source

log = logging.getLogger("mirror.resuming")

RESUMES_MAX: Final = 4
"""The maximum number of times that one response continues after a failed source. After that the client has to send a
new request.
"""
REOPEN_S_MAX: Final = 30.0
"""How long one attempt to open another source may take.

It must exceed the wait for a silent coordinator plus the registry's `READ_TIMEOUT_S`. Otherwise a registry that sends
headers but no body would look unreachable, and would be retried for minutes.
"""
SILENCE_S: Final = 5.0
"""After this long without a byte, a source counts as silent. A lower value costs more requests, but no bytes."""
CHECK_S: Final = 1.0
"""How often progress is checked, and the pause between two attempts to replace a silent source."""


def resuming(source: Source, request: Request, content: Content, start: int | None = None) -> Content:
    """Wrap the body of `content` so that it continues from `source` after a failure, and return `content`.

    A body that is in memory or of unknown length is not wrapped.

    `start` is the consumer's position. Pass it if the content may begin further on, because the bytes in between have
    already arrived as pieces (`DownloadRequest.behind_pieces`).
    """
    if content.positions and not isinstance(content.body, MemoryBody):
        positions = content.positions if start is None else range(start, content.positions.stop)
        content.body = content.control = ResumingBody(source, DownloadRequest.of(request), content, positions)
        content.positions = positions
        content.resumes = True
    return content


class ResumingBody:
    """Yields the bytes of `content`, and after a failure those of the sources that replace it.

    `content` stays the description of the whole response. For each replacement, the sources from which its bytes
    originate are added to `content.givers`, and the peers that only pass them on to `content.forwarders`.
    """

    def __init__(self, source: Source, request: DownloadRequest, content: Content, positions: range) -> None:
        self._source = source
        self._request = request
        self._content = content
        self._current = replace(content)
        self._position = positions.start
        self._stop = positions.stop
        self._resumes_left = RESUMES_MAX
        self._has_only_skipped = False  # the current source ignored Range, and has sent no wanted byte yet
        self._chunk: Chunk | None = None  # the chunk that the consumer is taking
        self._silence = (self._position, 0.0)  # the last position seen, and the seconds without progress
        self._checking: asyncio.TimerHandle | None = None
        self._replacing: asyncio.Task[None] | None = None  # the background search while the registry is silent
        self._replacement: Content | None = None  # what that search has found
        self._no_replacement = ""  # why that search has failed

    async def chunks(self) -> AsyncGenerator[Chunk]:
        """Yield the bytes in order. Raises `NoSourceLeftError`, and `CorruptError` for bytes that are known to be
        wrong.
        """
        while True:
            current = self._current
            rest = None  # becomes the content that continues after `current`
            # The source may start after the consumer's position, because the bytes in between have arrived as pieces.
            # They are already in the consumer's file (`DownloadRequest.gaps`), so the consumer only advances.
            if self._request.gaps is not None and current.positions and self._position < current.positions.start:
                yield PieceMapChunk(self._request.gaps, current.positions.start - self._position)
                self._position = current.positions.start
            # Leave a slow peer for another source, if a resume is left. Only a peer has a `stream`: a slow registry is
            # kept, because there may be no other source. If the body is itself a resume loop (`resumes`), that loop
            # decides.
            if current.stream is not None and self._resumes_left and not current.resumes:
                current.stream.leave_if_slow()
            self._start_checking()
            try:
                async with aclosing(current.body.chunks()) as chunks:
                    async for chunk in chunks:
                        if self._replacing is not None:  # the silent source delivers again
                            await self._stop_replacing()
                        # An empty chunk shows progress: the server ignored Range, and the unwanted bytes are being
                        # skipped.
                        self._has_only_skipped = chunk == b"" and not current.resumes
                        if self._has_only_skipped:
                            self._silence = (self._position, 0.0)
                            continue
                        if current.control is not None and (rest := await self._better_source()):
                            break
                        self._note_origins()
                        self._chunk = chunk
                        yield chunk
                        self._chunk = None
                        self._position += moved(chunk)
            except CorruptError, NoSourceLeftError:
                raise
            except UnavailableError as error:
                if self._position < self._stop:
                    rest = await self._recover(error)
            finally:
                self._stop_checking()
                self._current = rest or current  # so that `aclose` finds it, whatever was raised
            if rest is None:
                return
            self._continue_with(rest)
            await current.body.aclose()

    async def retry(self, source: Source, request: DownloadRequest) -> None:
        """After `NoSourceLeftError` and `aclose`, open the rest with another client's request and its credentials.

        Raises as `source` does.
        """
        self._source = source
        self._request = request
        self._resumes_left = RESUMES_MAX
        self._no_replacement = ""
        self._chunk = None
        self._continue_with(await self._open_rest())

    async def successor(self, position: int) -> None:
        """Offer none, because this loop changes sources by itself."""

    def unshare(self) -> None:
        """Release the leases of the current source."""
        self._current.unshare()

    async def aclose(self) -> None:
        """Release the sources."""
        self._stop_checking()
        try:
            await self._stop_replacing()
        finally:
            await self._current.body.aclose()

    def _continue_with(self, rest: Content) -> None:
        self._current = rest
        self._silence = (self._position, 0.0)
        self._has_only_skipped = False
        self._content.lineage = rest.lineage
        self._note_origins()

    def _fits(self, rest: Content) -> bool:
        """Whether a response starts at the consumer's position, or after pieces that the consumer already has."""
        latest = max(self._position, self._request.gaps.come if self._request.gaps else 0)
        positions = rest.positions or range(0)
        return self._position <= positions.start <= latest and positions.stop == self._stop

    async def _better_source(self) -> Content | None:
        return await self._current.successor(self._position) if self._position < self._stop else None

    async def _recover(self, error: UnavailableError) -> Content:
        """Find the source that continues after the current one has ended early. Raises `NoSourceLeftError`.

        The candidates are, in order: the replacement that the background search found, the successor that the current
        source offers, and a newly opened source.
        """
        self._stop_checking()
        await self._cancel_search()
        rest = self._replacement
        self._replacement = None
        if rest is not None and self._fits(rest) and self._resumes_left:
            self._resumes_left -= 1
            return rest
        if rest is not None:
            await rest.body.aclose()
        if not isinstance(error, LeftBehindError):
            try:
                if rest := await self._better_source():  # the source was ended on purpose
                    return rest
            except LeftBehindError as reason:
                error = reason
        # Each attempt at a server without ranges costs the blob's start again. A client that asks for a range does its
        # own retries, and this loop must not multiply them.
        is_fruitless_retry = self._has_only_skipped and self._resumes_left == RESUMES_MAX
        if self._no_replacement or not self._resumes_left or is_fruitless_retry:
            raise NoSourceLeftError(self._no_replacement or str(error)) from error
        self._resumes_left -= 1
        log.warning("the download of %s was interrupted at byte %d: %s", self._request.digest, self._position, error)
        current = self._current
        if isinstance(error, TooSlowError):
            self._request.trace.note(StepKind.STALLED, current.origin, current.holder)
        # Do not ask a failed peer again, unless it was this reader that fell behind.
        if not isinstance(error, LeftBehindError):
            self._request = self._request.without([current.holder])
        await current.body.aclose()
        # If a silent peer were dead or withheld bytes, this agent would have ended the download with `TooSlowError`.
        # After any other error, the peer was probably waiting for the registry. So search as for a silent registry.
        was_waiting = current.origin == "peer" and self._is_silent() and not isinstance(error, TooSlowError)
        return await (self._reopen_patiently() if was_waiting else self._reopen())

    async def _open_rest(self) -> Content:
        size = self._content.descriptor.size
        part = ByteRange(self._position, None if self._stop == size else self._stop - 1)
        rest = await self._source.open(replace(self._request, range=part, size=size))
        if not self._fits(rest):
            await rest.body.aclose()
            raise UnusableError(f"a source sent {rest.positions} instead of the bytes from {self._position} on")
        self._request.trace.note(StepKind.RESUMED, rest.origin, rest.holder)
        return rest

    async def _reopen(self) -> Content:
        try:
            async with asyncio.timeout(REOPEN_S_MAX):
                return await self._open_rest()
        except SourceError as error:
            raise NoSourceLeftError(f"no other source can continue: {error}") from error
        except TimeoutError as error:
            raise NoSourceLeftError(f"no other source answered within {REOPEN_S_MAX:g} s") from error

    async def _reopen_patiently(self) -> Content:
        """Open the rest of the blob, and retry for up to `REGISTRY_SILENCE_S` while no source can be reached.

        A refusal ends the retries, because only the runtime can log in again. A response without a body ends them too:
        the registry is reachable, so the runtime can open its own connection, and may have a better route than the
        agent.
        """
        clock = asyncio.get_running_loop().time
        until = clock() + REGISTRY_SILENCE_S
        while True:
            try:
                return await self._reopen()
            except NoSourceLeftError as error:
                cause = error.__cause__
                was_reached = isinstance(cause, NoBodyError) or not isinstance(cause, UnavailableError | TimeoutError)
                if was_reached or clock() >= until:
                    raise
            await asyncio.sleep(CHECK_S)

    def _start_checking(self) -> None:
        """Watch for silence if the source is the registry, or a peer that is still downloading the blob itself."""
        current = self._current
        if not current.resumes and (current.origin == "upstream" or current.source == "peer_in_flight"):
            self._check_progress()

    def _check_progress(self) -> None:
        """Every `CHECK_S`, update the time without progress, and start the search if the registry is silent."""
        chunk = self._chunk
        last_position, seconds = self._silence
        position = self._position + (0 if chunk is None else moved(chunk))
        # The first call (`_checking` is None) only records the position. A chunk of `bytes` has already arrived, so
        # the time that the consumer spends on it does not count as silence of the source.
        is_stalled = self._checking is not None and position == last_position and not isinstance(chunk, bytes)
        self._silence = (position, seconds + CHECK_S if is_stalled else 0.0)
        self._checking = asyncio.get_running_loop().call_later(CHECK_S, self._check_progress)
        if self._is_silent() and chunk is None and self._current.origin == "upstream" and self._replacing is None:
            self._replacing = asyncio.create_task(self._replace())

    def _is_silent(self) -> bool:
        position, seconds = self._silence
        return position == self._position and seconds >= SILENCE_S

    def _stop_checking(self) -> None:
        if self._checking is not None:
            self._checking.cancel()
            self._checking = None

    async def _replace(self) -> None:
        """Search for a replacement while the registry is silent. Whether or not one is found, then close the silent
        connection, which makes `pieces` call `_recover`.
        """
        log.warning("%s stalls at byte %d: the registry is silent", self._request.digest, self._position)
        self._current.unshare()  # Release the lease, so that a node that still reaches the registry can lead.
        try:
            self._replacement = await self._reopen_patiently()
        except UnavailableError as error:
            self._no_replacement = str(error)
        await self._current.body.aclose()

    async def _cancel_search(self) -> None:
        replacing = self._replacing
        self._replacing = None
        if replacing is not None:
            replacing.cancel()
            await asyncio.wait([replacing])

    async def _stop_replacing(self) -> None:
        """Stop looking for a replacement, and drop one that was found."""
        await self._cancel_search()
        unused = self._replacement
        self._replacement = None
        if unused is not None:
            await unused.body.aclose()

    def _note_origins(self) -> None:
        """Add to `content` where the current source's bytes originate (`givers`) and who forwards them (`forwarders`).

        If the hash turns out wrong, any of them may be the cause.
        """
        content = self._content
        current = self._current
        if current.givers is not content.givers:
            content.givers += [name for name in current.givers if name not in content.givers]
            content.forwarders += [name for name in current.forwarders if name not in content.forwarders]
