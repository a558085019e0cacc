"""Loads the backup code for the first job, so that it costs other nodes no memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

from skep.domain.messages.backups import BackupJob
from skep.domain.messages.peers import StoreJob
from skep.rpc.peers import PeerStreams
from skep.runtime.env import Env
from skep.worker.adapters.engines import Engines
from skep.worker.engine.protocol import Execution


class LazyBackupJobs:
    """Creates the node's `BackupJobs` and `StoreJobs` on first use."""

    def __init__(
        self, env: Env, engines: Engines, launcher: str, streams: PeerStreams, store_directory: Path
    ) -> None:
        self._env = env
        self._engines = engines
        self._launcher = launcher
        self._streams = streams
        self._store_directory = store_directory
        self._start: Callable[[BackupJob], Awaitable[Execution]] | None = None
        self._start_store: Callable[[StoreJob], Awaitable[Execution]] | None = None

    async def start(self, job: BackupJob | StoreJob) -> Execution:
        """Start a job. Closing the execution stops it."""
        if isinstance(job, StoreJob):
            if self._start_store is None:
                from skep.worker.volumes.adapters.backups.store_jobs import StoreJobs

                self._start_store = StoreJobs(self._env, self._streams, self._store_directory).start
            return await self._start_store(job)
        if self._start is None:
            from skep.worker.volumes.adapters.backups.jobs import BackupJobs
            from skep.worker.volumes.adapters.location import VolumeLocator

            env, engines = self._env, self._engines
            locator = VolumeLocator(env, engines.storage, engines.docker)
            self._start = BackupJobs(
                env, locator, engines.runtime.engines, self._launcher, self._streams
            ).start
        return await self._start(job)
