"""The environment of backup runs: the store, and the I/O that the simulator replaces."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeVar

from skep.domain.base import NodeId
from skep.domain.messages.backups import BackupJob
from skep.domain.messages.execution import ExecSpec
from skep.domain.principal import Principal
from skep.domain.rows.backups import Backup, RepositoryLocation
from skep.errors import Retryable
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.operations.backups.core.restrictions import UNRESTRICTED, SourceRestrictions
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.backups.core.sources import RunningTask
from skep.runtime.env import Env

T = TypeVar("T")

POLL_S = 0.25


class SavedSnapshot(NamedTuple):
    """A new snapshot that has not been verified yet."""

    snapshot_id: str
    image_snapshot_ids: tuple[str, ...] = ()
    problem: str = ""
    """What is missing from a snapshot that is usable nevertheless."""
    copy_id: str = ""
    """The ID of the copy that was saved, if the volume is node-local."""
    restrictions: SourceRestrictions = UNRESTRICTED
    """What the node knows about the snapshot's sources."""


class BackupBackend(Protocol):
    """Operations on nodes and repositories. They raise BackupFailed, and stop when canceled."""

    def is_connected(self, node_id: NodeId) -> bool:
        """Return whether a node has a session with this leader."""

    async def run_hook(self, task: RunningTask, command: ExecSpec) -> None:
        """Run a command in a task, and fail unless it exits with 0."""

    async def prepare(self, location: RepositoryLocation) -> None:
        """Create a repository if it does not exist, and remove leftover locks."""

    async def list_snapshots(self, location: RepositoryLocation) -> Mapping[str, Collection[str]]:
        """Return the tags of each snapshot, by ID."""

    async def save_volume(
        self, location: RepositoryLocation, node_id: NodeId, job: BackupJob, principal: Principal
    ) -> SavedSnapshot:
        """Save files or a dump, tagged with the job's operation ID."""

    async def save_cluster(
        self, location: RepositoryLocation, tag: str, previous: Backup | None
    ) -> SavedSnapshot:
        """Save the cluster's database and images."""

    async def read_back(self, location: RepositoryLocation, snapshot_id: str) -> int:
        """Read and authenticate a whole snapshot, and return its size in bytes."""

    async def is_intact(self, location: RepositoryLocation) -> bool:
        """Read all data once, and return whether that succeeded."""

    async def forget(self, location: RepositoryLocation, snapshot_ids: Collection[str]) -> None:
        """Delete snapshots and all unreferenced data."""

    async def delete_from_node(self, node_id: NodeId, location: RepositoryLocation) -> None:
        """Delete a whole repository from the node that stores it."""


@dataclass(frozen=True)
class BackupContext:
    """The dependencies of runs and cleanups, for one term of a leader."""

    env: Env
    store: Store
    term: int
    backend: BackupBackend
    cluster_id: str
    awaits_nodes: Callable[[], bool] = bool
    """Returns whether it is too early to tell if any node is ahead of the managers."""

    @property
    def run_prefix(self) -> str:
        """The prefix of the IDs of backup runs, with which their snapshots are tagged.

        It changes whenever the catalog loses its latest entries, in a restore or a revert.
        """
        restored_at_ns = get_settings(self.view).restored_at_ns
        return f"{self.cluster_id}.{restored_at_ns}-" if restored_at_ns else f"{self.cluster_id}-"

    @property
    def view(self) -> View:
        """The committed state."""
        return self.store.tables

    async def commit(self, write: Callable[[Transaction], T]) -> T:
        """Commit an idempotent transaction, retrying until the end of the term cancels the call."""
        while True:
            try:
                return await self.store.update(write, term=self.term)
            except (Retryable, OutcomeUnknown):
                await self.env.clock.sleep(POLL_S)

    async def supervise(self, work: Coroutine[Any, Any, T], why_abort: Callable[[], str]) -> T:
        """Await `work`. Cancel it and raise BackupFailed as soon as `why_abort` gives a reason."""

        async def capture() -> T | BackupFailed:
            try:
                return await work
            except BackupFailed as failure:
                return failure

        task = self.env.spawn("backups/step", capture())
        try:
            while not task.done():
                if reason := why_abort():
                    raise BackupFailed(reason)
                await asyncio.wait([task], timeout=POLL_S)
        finally:
            task.cancel()
            await asyncio.wait([task])
            work.close()
        if isinstance(result := task.result(), BackupFailed):
            raise result
        return result
