"""Streams a point-in-time backup of the database without blocking writes."""

from __future__ import annotations

import itertools
from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import ClusterId
from skep.domain.messages.managers import BackupChunk, BackupClusterRequest, BackupHeader
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core.audit import RecordCall
from skep.runtime.env import Env, Stream, StreamHandler

METHOD = "skep.v1.Control/BackupCluster"


@dataclass(eq=False)
class Backups:
    """Serves Control/BackupCluster."""

    env: Env
    store: Store
    note: RecordCall
    cluster_id: ClusterId
    release: str

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Return the stream handlers, by method name."""
        return leader.stream_handlers(METHOD, self._serve)

    async def _serve(self, stream: Stream, frame: bytes, _: object) -> None:
        codec.decode(BackupClusterRequest, frame)
        await catch_up(self.store)
        self.note(METHOD, "", "")
        head = BackupHeader(
            cluster_id=self.cluster_id,
            version=self.store.version,
            wall_ns=self.store.wall_ns,
            release=self.release,
        )
        # The snapshot stays consistent, no matter how slowly the client reads it.
        chunks = (BackupChunk(chunk=piece) for piece in self.store.snapshot())
        for part in itertools.chain(
            (BackupChunk(head=head),), chunks, (BackupChunk(is_last=True),)
        ):
            await stream.send(codec.encode(part))
            # Yield, so that a fast client cannot monopolize the event loop.
            await self.env.clock.sleep(0)
