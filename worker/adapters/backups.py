"""Loads the backup store for its first job, so that it costs other nodes no memory."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from skep.rpc.peers import PeerStreams
from skep.runtime.env import Env
from skep.worker.requests.exec import StartStoreJob


def create_lazy_store(env: Env, streams: PeerStreams, directory: Path) -> StartStoreJob:
    """Return the handler of jobs on the backups in `directory`."""

    @cache
    def load() -> StartStoreJob:
        from skep.worker.volumes.adapters.backups.store_jobs import StoreJobs

        return StoreJobs(env, streams, directory).start

    return lambda job: load()(job)
