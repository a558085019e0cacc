"""Runs the leader's jobs on the backups that this node stores for other nodes."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import msgspec

from skep.domain.messages.execution import ExecOutput
from skep.domain.messages.peers import StoreJob
from skep.rpc.peers import PeerStreams
from skep.runtime.env import Env
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.protocol import Execution
from skep.worker.volumes.adapters.backups.store import RepositoryStore, parent_of

THREADS = 4


class StoreJobs:
    """Starts jobs on the repositories in `root`."""

    def __init__(self, env: Env, streams: PeerStreams, root: Path) -> None:
        self._env = env
        self._streams = streams
        self._store = RepositoryStore(root)
        self._work = BackgroundWork(env, "store", THREADS)
        self._starting = asyncio.Lock()
        self._served: list[str] = []

    async def start(self, job: StoreJob) -> Execution:
        """Start a job. Raises Rejected if it is invalid, and OSError if the disk fails."""
        store = self._store
        async with self._starting:
            if not self._served:
                store.used_bytes = await self._work.in_thread(store.scan)
            if job.delete:
                freed_bytes = await self._work.in_thread(store.delete, job.path)
                store.used_bytes[parent_of(job.path)] -= freed_bytes
            usage = msgspec.json.encode((*store.get_limits(job), dict(+store.used_bytes)))
            problems, cleanup = asyncio.Queue[str](), contextlib.AsyncExitStack()
            if job.link is not None:
                # Imported lazily, so that aiohttp costs other nodes no memory.
                from skep.worker.volumes.adapters.backups.rest import RestServer

                server = RestServer(self._env, store, self._work, job)
                problems = server.problems
                self._served.append(job.path)
                cleanup.callback(self._served.remove, job.path)
                cleanup.push_async_callback(server.close)
                cleanup.enter_context(self._streams.accept(job.link, server.serve))
            return GeneratorExecution(lambda _: _report(usage, problems), cleanup)


async def _report(usage: bytes, problems: asyncio.Queue[str]) -> Outputs:
    yield ExecOutput(data=usage)
    while True:
        yield ExecOutput(problem=await problems.get())
