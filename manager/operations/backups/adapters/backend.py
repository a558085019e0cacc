"""Performs the I/O of backups, using restic on the leader and jobs on nodes."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Collection, Iterator, Mapping

from skep.api import codec
from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import BackupJob
from skep.domain.messages.execution import ExecOutput, ExecSpec, ExecStreamRequest
from skep.domain.messages.peers import StoreJob
from skep.domain.principal import Principal
from skep.domain.rows.backups import Backup, RepositoryLocation
from skep.domain.tasktext import edit_text, error_text, quote
from skep.errors import CallError, Rejected, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.operations.backups.cluster import save_cluster
from skep.manager.operations.backups.context import BackupContext, SavedSnapshot
from skep.manager.operations.backups.core import restrictions
from skep.manager.operations.backups.core.runs import (
    ERROR_LIMIT,
    BackupFailed,
    RepositoryDamaged,
)
from skep.manager.operations.backups.core.sources import RunningTask
from skep.manager.operations.backups.jobs import (
    JobFailed,
    connect_repository,
    repository_for_manager,
    repository_for_worker,
    run_job,
    run_store_job,
)
from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic


def create_context(execs: ExecProxy, term: int) -> BackupContext:
    """Return the dependencies of backups and cleanups for one term."""
    backend, awaits_nodes = ResticBackend(execs), execs.leader.awaits_nodes
    return BackupContext(execs.env, execs.store, term, backend, execs.cluster_id, awaits_nodes)


class ResticBackend:
    """The production implementation of `BackupBackend`."""

    def __init__(self, execs: ExecProxy) -> None:
        self._execs = execs

    def is_connected(self, node_id: NodeId) -> bool:
        sessions = self._execs.leader.dispatcher
        return sessions is not None and sessions.session_of(node_id) is not None

    async def run_hook(self, task: RunningTask, command: ExecSpec) -> None:
        sessions, stream = self._execs.leader.dispatcher, _HookStream()
        if sessions is None:
            raise BackupFailed("this manager is not the leader")
        request = ExecStreamRequest(
            stream_id=self._execs.env.ids.new_id(),
            task_id=task.task.id,
            spec=command,
            principal=task.principal,
        )
        try:
            await self._execs.run_on_node(stream, task.node_id, request, sessions)
        except (CallError, Rejected, StreamBroken) as error:
            detail = edit_text(error_text(error)[:ERROR_LIMIT], printable)
            raise BackupFailed("it could not be run", detail) from None
        if stream.exit_code != 0:
            output = printable(stream.output.decode(errors="replace")).strip()
            raise BackupFailed(f"exit code {stream.exit_code}", quote(output))

    async def prepare(self, location: RepositoryLocation) -> None:
        async with self._open(location) as restic:
            try:
                await restic.unlock(remove_all=True)
            except ResticError as error:
                if error.failure is not Failure.MISSING:
                    raise
                await restic.init()

    async def list_snapshots(self, location: RepositoryLocation) -> Mapping[str, Collection[str]]:
        async with self._open(location) as restic:
            return {snapshot.id: snapshot.tags for snapshot in await restic.snapshots()}

    async def save_volume(
        self, location: RepositoryLocation, node_id: NodeId, job: BackupJob, principal: Principal
    ) -> SavedSnapshot:
        with self._translate_errors(location):
            repository = repository_for_worker(self._execs.store.tables, location)
            result = await run_job(
                self._execs, node_id, replace(job, repository=repository), principal
            )
        reported = restrictions.of_report(
            is_admin_volume=result.is_admin_volume, is_admin_task=result.is_admin_task
        )
        return SavedSnapshot(result.snapshot_id, copy_id=result.copy_id, restrictions=reported)

    async def save_cluster(
        self, location: RepositoryLocation, tag: str, previous: Backup | None
    ) -> SavedSnapshot:
        async with self._open(location) as restic:
            return await save_cluster(self._execs, restic, tag, previous)

    async def read_back(self, location: RepositoryLocation, snapshot_id: str) -> int:
        async with self._open(location) as restic:
            return await restic.read_back(snapshot_id)

    async def is_intact(self, location: RepositoryLocation) -> bool:
        async with self._open(location) as restic:
            with contextlib.suppress(ResticError):
                await restic.check()
                return True
        return False

    async def forget(self, location: RepositoryLocation, snapshot_ids: Collection[str]) -> None:
        async with self._open(location) as restic:
            await restic.forget(snapshot_ids)

    async def delete_from_node(self, node_id: NodeId, location: RepositoryLocation) -> None:
        with self._translate_errors(location):
            await run_store_job(self._execs, node_id, StoreJob(path=location.path, delete=True))

    @contextlib.asynccontextmanager
    async def _open(self, location: RepositoryLocation) -> AsyncIterator[Restic]:
        with self._translate_errors(location):
            repository = repository_for_manager(self._execs.store.tables, location)
            async with connect_repository(self._execs, repository) as connected:
                yield Restic(connected)

    @contextlib.contextmanager
    def _translate_errors(self, location: RepositoryLocation) -> Iterator[None]:
        """Convert the errors of a job to BackupFailed."""
        try:
            yield
        except (ResticError, JobFailed) as error:
            raise self._describe(location, error) from None
        except CallError as error:
            raise BackupFailed(error_text(error)) from None

    def _describe(
        self, location: RepositoryLocation, error: ResticError | JobFailed
    ) -> BackupFailed:
        failure = error.failure
        if failure is Failure.WRONG_PASSWORD and not any(
            backup.repository == location for backup in self._execs.store.tables.all(Backup)
        ):
            return BackupFailed(
                f"destination {location.destination} holds the backups of another cluster; use a "
                "different bucket or path"
            )
        is_damage = failure in (Failure.DAMAGED, Failure.MISSING, Failure.WRONG_PASSWORD)
        return (RepositoryDamaged if is_damage else BackupFailed)(
            error.summary, edit_text(error.output, printable), restrictions.of_failure(failure)
        )


class _HookStream(NullStream):
    """Takes the place of an exec client, and retains the end of the command's output."""

    output = b""
    exit_code: int | None = None

    async def send(self, frame: bytes) -> None:
        output = codec.decode(ExecOutput, frame)
        self.output = (self.output + output.data)[-ERROR_LIMIT:]
        self.exit_code = output.exit_code
