"""An in-memory `BackupBackend`, for unit tests and the simulator."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from skep.client import Cluster
from skep.domain.base import NodeId
from skep.domain.messages.backups import BackupJob
from skep.domain.messages.execution import ExecSpec
from skep.domain.principal import Principal
from skep.domain.rows.backups import Backup, RepositoryLocation
from skep.domain.rows.operations import Operation
from skep.manager.operations.backups.context import SavedSnapshot
from skep.manager.operations.backups.core.restrictions import UNRESTRICTED
from skep.manager.operations.backups.core.runs import BackupFailed, RepositoryDamaged
from skep.manager.operations.backups.core.sources import RunningTask

STEP_S = 0.5


async def wait_for_backup(client: Cluster, operation: Operation) -> Backup:
    """Wait for a backup operation, and return its entry in the catalog."""
    run = (await client.operations.wait(operation.id)).backup
    assert run is not None
    (backup,) = (row for row in (await client.backups.list()).backups if row.id == run.backup_id)
    return backup


@dataclass
class FakeSnapshot:
    tag: str
    size_bytes: int = 1
    is_intact: bool = True
    is_verified: bool = False


class FakeBackend:
    """Records its steps, and fails the steps in `failing`. A hook's step is its command."""

    def __init__(self) -> None:
        self.repositories: dict[str, dict[str, FakeSnapshot]] = defaultdict(dict)
        self.steps: list[str] = []
        self.jobs: list[BackupJob] = []
        self.principals: list[Principal] = []
        self.failing: set[str] = set()
        self.on_step: Callable[[str], object] = lambda step: None
        self.size_bytes = 1
        self.dump_bytes: dict[str, int] = {}
        """The size of a command's dump, if that is not `size_bytes`."""
        self.copy_id = ""
        self.reported = UNRESTRICTED
        """The restrictions that nodes report."""
        self.save_s = STEP_S
        self._numbers = itertools.count()

    def is_connected(self, node_id: NodeId) -> bool:
        return True

    async def run_hook(self, task: RunningTask, command: ExecSpec) -> None:
        await self._step(command.argv[-1])

    async def prepare(self, location: RepositoryLocation) -> None:
        await self._step("prepare")

    async def list_snapshots(self, location: RepositoryLocation) -> Mapping[str, Collection[str]]:
        return {key: (entry.tag,) for key, entry in self.repositories[location.path].items()}

    async def save_volume(
        self, location: RepositoryLocation, node_id: NodeId, job: BackupJob, principal: Principal
    ) -> SavedSnapshot:
        self.jobs.append(job)
        self.principals.append(principal)
        saved = await self._save("save", location, job.operation_id)
        if job.command in self.dump_bytes:
            snapshot = self.repositories[location.path][saved.snapshot_id]
            snapshot.size_bytes = self.dump_bytes[job.command]
        saved = saved._replace(restrictions=self.reported)
        return saved._replace(copy_id=self.copy_id or (job.copy.id if job.copy else ""))

    async def save_cluster(
        self, location: RepositoryLocation, tag: str, previous: Backup | None
    ) -> SavedSnapshot:
        return await self._save("save cluster", location, tag)

    async def read_back(self, location: RepositoryLocation, snapshot_id: str) -> int:
        await self._step("read")
        snapshot = self.repositories[location.path].get(snapshot_id)
        if snapshot is None or not snapshot.is_intact:
            raise RepositoryDamaged("the backup is damaged")
        snapshot.is_verified = True
        return snapshot.size_bytes

    async def is_intact(self, location: RepositoryLocation) -> bool:
        return all(entry.is_intact for entry in self.repositories[location.path].values())

    async def forget(self, location: RepositoryLocation, snapshot_ids: Collection[str]) -> None:
        await self._step("forget")
        for snapshot_id in snapshot_ids:
            self.repositories[location.path].pop(snapshot_id, None)

    async def delete_from_node(self, node_id: NodeId, location: RepositoryLocation) -> None:
        self.repositories[location.path].clear()

    async def _save(self, step: str, location: RepositoryLocation, tag: str) -> SavedSnapshot:
        # As with restic, a failed backup can leave a snapshot that looks complete.
        snapshot_id = f"{next(self._numbers):064x}"
        self.repositories[location.path][snapshot_id] = FakeSnapshot(tag, self.size_bytes)
        await self._step(step, self.save_s)
        return SavedSnapshot(snapshot_id)

    async def _step(self, step: str, duration_s: float = STEP_S) -> None:
        self.steps.append(step)
        self.on_step(step)
        await asyncio.sleep(duration_s)
        if step in self.failing:
            raise BackupFailed(f"{step} failed", "task output")
