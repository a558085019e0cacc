"""Loads `skep.worker.backups` for the first job, so that it costs other nodes no memory."""

from __future__ import annotations

from skep.domain.messages.backups import BackupJob
from skep.runtime.env import Env
from skep.worker.adapters.engines import Engines
from skep.worker.engine.protocol import Execution
from skep.worker.requests.exec import StartBackupJob


class LazyBackupJobs:
    """Creates the node's `BackupJobs` on first use."""

    def __init__(self, env: Env, engines: Engines, launcher: str) -> None:
        self._env = env
        self._engines = engines
        self._launcher = launcher
        self._start: StartBackupJob | None = None

    async def start(self, job: BackupJob) -> Execution:
        """Start a job. Closing the execution stops it."""
        if self._start is None:
            from skep.worker.backups.adapters.jobs import BackupJobs
            from skep.worker.backups.adapters.location import VolumeLocator

            env, engines = self._env, self._engines
            locator = VolumeLocator(env, engines.storage, engines.docker)
            self._start = BackupJobs(env, locator, engines.runtime.engines, self._launcher).start
        return await self._start(job)
