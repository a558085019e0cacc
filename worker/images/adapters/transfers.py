"""Downloads blobs from peers or registries, and lets readers stream them while they arrive.

An interrupted transfer resumes at its offset, even from a different node or after an agent restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO

from skep.domain.digest import Digest
from skep.domain.download_limits import StallDetector
from skep.domain.rows.images import Blob
from skep.errors import CallError, Rejected, Retryable, StreamBroken
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.images.adapters.scoped import NoSpace, ScopedBlobs
from skep.worker.images.adapters.store import PIECE_BYTES

log = logging.getLogger(__name__)

# Enough attempts to outlast a node restart or a leader election.
MAX_ATTEMPTS = 8
INITIAL_DELAY_S, MAX_DELAY_S = 0.2, 3.0

Source = Callable[[str, int], AsyncIterator[bytes]]
"""Streams a blob from the given offset. Raises CallError or StreamBroken on failure."""


class Transfer:
    """A blob download in progress."""

    def __init__(self, blob: Blob, path: Path, size: int) -> None:
        self.blob = blob
        self.path = path
        self.received_bytes = size
        self.work: asyncio.Task[None]
        self._changed = asyncio.Event()

    def advance(self, size: int) -> None:
        """Record that `size` more bytes have been written to the file."""
        self.received_bytes += size
        self.notify()

    def notify(self) -> None:
        """Wake the readers that are waiting for data."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_beyond(self, offset: int) -> bool:
        """Wait for data past `offset`, and return False if the transfer finished without any.

        Re-raises the transfer's error if it failed.
        """
        while self.received_bytes <= offset:
            if self.work.done():
                self.work.result()
                return False
            await self._changed.wait()
        return True


class Transfers:
    """Downloads blobs, with at most one transfer per blob and access scope.

    Scopes never share a transfer, because a reader could then receive data that its own source does
    not have.
    """

    def __init__(self, env: Env, work: BackgroundWork) -> None:
        self._env = env
        self._work = work
        self._open: dict[Path, Transfer] = {}
        self._finished_count = 0

    async def read(
        self, scope: ScopedBlobs, source: Source, blob: Blob, offset: int
    ) -> AsyncGenerator[bytes, None]:
        """Stream a blob, downloading it if necessary. Raises Rejected or Retryable on failure."""
        transfer = await self._ensure_transfer(scope, source, blob)
        file = await self._work.in_thread(_open_blob, scope, blob, transfer)
        try:
            while offset < blob.size_bytes:
                if transfer is not None and not await transfer.wait_beyond(offset):
                    raise Retryable(f"blob {blob.digest} is truncated after {offset} bytes")
                data = await self._work.in_thread(partial(_read_at, file.fileno(), offset))
                if not data:
                    raise Retryable(f"blob {blob.digest} is truncated after {offset} bytes")
                offset += len(data)
                yield data
        finally:
            file.close()

    async def fetch(self, scope: ScopedBlobs, source: Source, blob: Blob) -> None:
        """Download a blob unless it is already stored. Raises Rejected or Retryable on failure."""
        transfer = await self._ensure_transfer(scope, source, blob)
        if transfer is not None:
            await asyncio.shield(transfer.work)

    async def wait_until_stored(self, scope: ScopedBlobs, blob: Blob) -> None:
        """Wait for a fully received blob that is still being verified."""
        transfer = self._open.get(scope.part(Digest(blob.digest).file_name))
        if transfer is not None and transfer.received_bytes == transfer.blob.size_bytes:
            await asyncio.wait((transfer.work,))

    async def _ensure_transfer(
        self, scope: ScopedBlobs, source: Source, blob: Blob
    ) -> Transfer | None:
        """Return the blob's transfer, starting one if necessary.

        Returns None if the blob is already stored.
        """
        part = scope.part(Digest(blob.digest).file_name)
        while True:
            if (existing := self._open.get(part)) is not None:
                return existing
            finished_count = self._finished_count
            size = await self._work.in_thread(scope.size, blob.digest)
            if size == blob.size_bytes:
                return None
            size = await self._work.in_thread(_resume_offset, part, blob.size_bytes)
            # Another reader's transfer may have started, or even finished, in the meantime.
            if part not in self._open and finished_count == self._finished_count:
                break
        transfer = self._open[part] = Transfer(blob, part, size)
        transfer.work = self._work.spawn(
            f"images/{blob.digest}", self._run(scope, source, transfer)
        )
        transfer.work.add_done_callback(partial(self._on_finished, transfer))
        return transfer

    def _on_finished(self, transfer: Transfer, work: asyncio.Task[None]) -> None:
        self._open.pop(transfer.path, None)
        self._finished_count += 1
        if not work.cancelled() and (error := work.exception()) is not None:
            log.warning("blob=%s fetched=no why=%s", transfer.blob.digest, error)
        transfer.notify()

    async def _run(self, scope: ScopedBlobs, source: Source, transfer: Transfer) -> None:
        """Download the rest of a blob.

        The partial data is deleted if the blob exceeds its declared size or the disk is full.
        """
        blob = transfer.blob
        try:
            await self._work.in_thread(scope.check_space, blob.size_bytes - transfer.received_bytes)
            await self._download(scope, source, transfer)
        except (Rejected, NoSpace):
            await self._work.in_thread(transfer.path.write_bytes, b"")
            raise
        await self._work.in_thread(scope.complete, transfer.path, blob.digest)
        log.info("blob=%s fetched=yes bytes=%d", blob.digest, blob.size_bytes)

    async def _download(self, scope: ScopedBlobs, source: Source, transfer: Transfer) -> None:
        """Download with retries, giving up after too many attempts without progress.

        The minimum transfer rate applies across all attempts.
        """
        pace = StallDetector(f"the download of {transfer.blob.digest}", self._env.now())
        blob, failures, delay_s = transfer.blob, 0, INITIAL_DELAY_S
        while transfer.received_bytes < blob.size_bytes:
            previous_bytes, reason = transfer.received_bytes, "the source sent no more data"
            try:
                async for data in source(blob.digest, transfer.received_bytes):
                    if transfer.received_bytes + len(data) > blob.size_bytes:
                        raise Rejected(f"blob {blob.digest} exceeds its declared size")
                    await self._work.in_thread(scope.append, transfer.path, data)
                    transfer.advance(len(data))
                    if transfer.received_bytes < blob.size_bytes:
                        pace.add(len(data), self._env.now())
            except (CallError, StreamBroken) as error:
                reason = str(error)
            if transfer.received_bytes == blob.size_bytes:
                break
            if transfer.received_bytes > previous_bytes:
                failures, delay_s = 0, INITIAL_DELAY_S
            else:
                failures += 1
            log.info(
                "blob=%s at=%d interrupted why=%s", blob.digest, transfer.received_bytes, reason
            )
            if failures >= MAX_ATTEMPTS:
                raise Retryable(f"cannot download {blob.digest} from any source: {reason}")
            await self._env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, MAX_DELAY_S)


def _open_blob(scope: ScopedBlobs, blob: Blob, transfer: Transfer | None) -> BinaryIO:
    if transfer is not None:
        # An open file remains readable after it is renamed.
        with contextlib.suppress(FileNotFoundError):
            return transfer.path.open("rb")
    return scope.open(blob.digest)


def _resume_offset(part: Path, size: int) -> int:
    """Return the offset at which to resume a partial download."""
    part.touch()
    existing_size = part.stat().st_size
    if existing_size > size:
        part.write_bytes(b"")
        return 0
    return existing_size


def _read_at(file: int, offset: int) -> bytes:
    return os.pread(file, PIECE_BYTES, offset)
