"""Backups: sends the database as of one moment, while it goes on changing."""

from __future__ import annotations

import itertools
from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import ClusterId
from skep.domain.messages.managers import BackupHead, BackupPart, BackupRequest
from skep.manager.authorization.core.audit import Note
from skep.manager.leader.client import LeaderClient, catch_up
from skep.manager.store.store import Store
from skep.runtime.env import Env, Stream, StreamHandler

METHOD = "skep.v1.Control/Backup"


@dataclass(eq=False)
class Backups:
    """Serves Control/Backup."""

    env: Env
    store: Store
    note: Note
    cluster_id: ClusterId
    release: str

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Handlers by method name."""
        return leader.streams(METHOD, self._serve)

    async def _serve(self, stream: Stream, frame: bytes, _: object) -> None:
        codec.decode(BackupRequest, frame)
        await catch_up(self.store)
        self.note(METHOD, "", "")
        head = BackupHead(
            cluster_id=self.cluster_id,
            version=self.store.version,
            wall_ns=self.store.wall_ns,
            release=self.release,
        )
        # It stays what it is now, however slowly the client takes its pieces.
        pieces = (BackupPart(piece=piece) for piece in self.store.snapshot())
        for part in itertools.chain((BackupPart(head=head),), pieces, (BackupPart(is_last=True),)):
            await stream.send(codec.encode(part))
            # A client that is as fast as this loop would keep it for itself.
            await self.env.clock.sleep(0)
