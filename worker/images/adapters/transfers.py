"""Blobs that come from other nodes or from registries, and may be read while they arrive.

A transfer goes on from where it was cut, also from another node, and after a restart of the agent.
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
from skep.domain.download_limits import Pace
from skep.domain.rows.images import Blob
from skep.errors import CallError, Rejected, Retryable, StreamBroken
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import Work
from skep.worker.images.adapters.scoped import NoRoom, ScopedBlobs
from skep.worker.images.adapters.store import PIECE_BYTES

log = logging.getLogger(__name__)

# A node that restarts is back by then, and a cluster has another leader.
ATTEMPTS = 8
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.2, 3.0

Source = Callable[[str, int], AsyncIterator[bytes]]
"""The content of a blob of an image, from an offset on. Raises CallError and StreamBroken."""


class Transfer:
    """One blob on its way."""

    def __init__(self, blob: Blob, path: Path, size: int) -> None:
        self.blob = blob
        self.path = path
        self.have = size
        self.work: asyncio.Task[None]
        self._changed = asyncio.Event()

    def arrived(self, size: int) -> None:
        """More bytes are in the file."""
        self.have += size
        self.notify()

    def notify(self) -> None:
        """Wake those that wait for more."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def beyond(self, offset: int) -> bool:
        """Wait until there are bytes after this one; False if none will come. Raises as the
        transfer does."""
        while self.have <= offset:
            if self.work.done():
                self.work.result()
                return False
            await self._changed.wait()
        return True


class Transfers:
    """Gets blobs from their sources, each once at a time in a scope. Scopes never share a
    transfer: its bytes would reach a reader whose own source does not have them."""

    def __init__(self, env: Env, work: Work) -> None:
        self._env = env
        self._work = work
        self._open: dict[Path, Transfer] = {}
        self._ended_count = 0

    async def read(
        self, scope: ScopedBlobs, source: Source, blob: Blob, offset: int
    ) -> AsyncGenerator[bytes, None]:
        """A blob's content, wherever it is. Raises Rejected and Retryable."""
        transfer = await self._begin(scope, source, blob)
        file = await self._work.in_thread(_open_blob, scope, blob, transfer)
        try:
            while offset < blob.size_bytes:
                if transfer is not None and not await transfer.beyond(offset):
                    raise Retryable(f"{blob.digest} ended after {offset} bytes")
                data = await self._work.in_thread(partial(_read_at, file.fileno(), offset))
                if not data:
                    raise Retryable(f"{blob.digest} ended after {offset} bytes")
                offset += len(data)
                yield data
        finally:
            file.close()

    async def fetch(self, scope: ScopedBlobs, source: Source, blob: Blob) -> None:
        """Have the whole blob here. Raises Rejected and Retryable."""
        transfer = await self._begin(scope, source, blob)
        if transfer is not None:
            await asyncio.shield(transfer.work)

    async def wait_until_stored(self, scope: ScopedBlobs, blob: Blob) -> None:
        """Wait for a blob that has arrived as a whole and is still being verified."""
        transfer = self._open.get(scope.part(Digest(blob.digest).file_name))
        if transfer is not None and transfer.have == transfer.blob.size_bytes:
            await asyncio.wait((transfer.work,))

    async def _begin(self, scope: ScopedBlobs, source: Source, blob: Blob) -> Transfer | None:
        """The blob's transfer; None if it is here."""
        part = scope.part(Digest(blob.digest).file_name)
        while True:
            if (known := self._open.get(part)) is not None:
                return known
            ended = self._ended_count
            size = await self._work.in_thread(scope.size, blob.digest)
            if size == blob.size_bytes:
                return None
            size = await self._work.in_thread(_begun, part, blob.size_bytes)
            # Another reader's transfer may have begun meanwhile, or begun and ended.
            if part not in self._open and ended == self._ended_count:
                break
        transfer = self._open[part] = Transfer(blob, part, size)
        transfer.work = self._work.keep(f"images/{blob.digest}", self._run(scope, source, transfer))
        transfer.work.add_done_callback(partial(self._ended, transfer))
        return transfer

    def _ended(self, transfer: Transfer, work: asyncio.Task[None]) -> None:
        self._open.pop(transfer.path, None)
        self._ended_count += 1
        if not work.cancelled() and (error := work.exception()) is not None:
            log.warning("blob=%s fetched=no why=%s", transfer.blob.digest, error)
        transfer.notify()

    async def _run(self, scope: ScopedBlobs, source: Source, transfer: Transfer) -> None:
        """Get the rest of a blob. What has arrived is deleted if it is too large or can't fit."""
        blob = transfer.blob
        try:
            await self._work.in_thread(scope.check_room, blob.size_bytes - transfer.have)
            await self._download(scope, source, transfer)
        except (Rejected, NoRoom):
            await self._work.in_thread(transfer.path.write_bytes, b"")
            raise
        await self._work.in_thread(scope.complete, transfer.path, blob.digest)
        log.info("blob=%s fetched=yes bytes=%d", blob.digest, blob.size_bytes)

    async def _download(self, scope: ScopedBlobs, source: Source, transfer: Transfer) -> None:
        """Attempts that bring nothing are limited, and all attempts share one `Pace`."""
        pace = Pace(f"the download of {transfer.blob.digest}", self._env.now())
        blob, failures, pause_s = transfer.blob, 0, FIRST_PAUSE_S
        while transfer.have < blob.size_bytes:
            before, why = transfer.have, "the other node has no more of it"
            try:
                async for data in source(blob.digest, transfer.have):
                    if transfer.have + len(data) > blob.size_bytes:
                        raise Rejected(f"{blob.digest} is larger than it should be")
                    await self._work.in_thread(scope.append, transfer.path, data)
                    transfer.arrived(len(data))
                    if transfer.have < blob.size_bytes:
                        pace.add(len(data), self._env.now())
            except (CallError, StreamBroken) as error:
                why = str(error)
            if transfer.have == blob.size_bytes:
                break
            if transfer.have > before:
                failures, pause_s = 0, FIRST_PAUSE_S
            else:
                failures += 1
            log.info("blob=%s at=%d cut why=%s", blob.digest, transfer.have, why)
            if failures >= ATTEMPTS:
                raise Retryable(f"no one gives {blob.digest}: {why}")
            await self._env.clock.sleep(pause_s)
            pause_s = next_delay(pause_s, LONGEST_PAUSE_S)


def _open_blob(scope: ScopedBlobs, blob: Blob, transfer: Transfer | None) -> BinaryIO:
    if transfer is not None:
        # An open file stays readable after it has got its final name.
        with contextlib.suppress(FileNotFoundError):
            return transfer.path.open("rb")
    return scope.open(blob.digest)


def _begun(part: Path, size: int) -> int:
    """How much of a blob an earlier transfer has left."""
    part.touch()
    found = part.stat().st_size
    if found > size:
        part.write_bytes(b"")
        return 0
    return found


def _read_at(file: int, offset: int) -> bytes:
    return os.pread(file, PIECE_BYTES, offset)
