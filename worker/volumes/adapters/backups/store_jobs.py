"""Runs the leader's jobs on the backups that this node stores for other nodes."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import msgspec

from skep.domain.messages.execution import ExecOutput, TerminalSize
from skep.domain.messages.peers import StoreJob
from skep.rpc.peers import PeerStreams
from skep.runtime.env import Env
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
            execution = _StoreExecution(usage)
            if job.link is not None:
                from skep.worker.volumes.adapters.backups.rest import RestServer

                server = RestServer(self._env, store, self._work, job)
                self._served.append(job.path)
                execution.problems = server.problems
                execution.cleanup.callback(self._served.remove, job.path)
                execution.cleanup.push_async_callback(server.close)
                execution.cleanup.enter_context(self._streams.accept(job.link, server.serve))
            return execution


class _StoreExecution:
    """A running job, as an `Execution` without input."""

    def __init__(self, usage: bytes) -> None:
        self._usage = usage
        self.problems = asyncio.Queue[str]()
        self.cleanup = contextlib.AsyncExitStack()

    async def send(self, data: bytes) -> None:
        pass

    async def end_input(self) -> None:
        pass

    async def resize(self, size: TerminalSize) -> None:
        pass

    async def receive(self) -> ExecOutput:
        usage, self._usage = self._usage, b""
        return ExecOutput(data=usage) if usage else ExecOutput(problem=await self.problems.get())

    async def close(self) -> None:
        await self.cleanup.aclose()
