"""Follows canary values through specs, files, volumes and backups, and reports any that leak.

Every value that belongs to someone other than the hostile deployer contains a canary. The nodes in
this model enforce nothing: they run every job that they receive, and a command in a task prints
everything that the task can read.
"""

from __future__ import annotations

import asyncio
import itertools
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Mapping
from functools import partial

from skep.api import codec
from skep.domain.base import TaskId, encode, replace
from skep.domain.messages.backups import BackupResult
from skep.domain.messages.execution import ExecOutput, QueueJob
from skep.domain.messages.session import Assignment
from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.notifications import Notification, NotificationChannel
from skep.domain.spec.service import ServiceSpec
from skep.domain.tasktext import quote
from skep.errors import Rejected
from skep.manager.database.store.core.tables import Tables
from skep.manager.operations.core.claims import list_active
from skep.worker.engine.adapters.generator_execution import Outputs
from skep.worker.volumes.core import jobs
from skep.worker.volumes.core.jobs import Job
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.volumes import Directory
from tests.sim.operations.machines import execute
from tests.support.restores import NODE_ATTRIBUTES

IN_RESPONSE = "appears in a response"
IN_TASK = "is readable by the user's task"
IN_BACKUP = "is in a backup or restore of the user's"
IN_NOTIFICATION = "appears in a notification"

_PREFIX = "CANARY"
_CANARY = re.compile(rf"{_PREFIX}[a-z]+".encode())
_JOB_S = 0.05
_SAVES = (jobs.SaveFiles, jobs.SaveDump)
_EXPORTS = (jobs.ExportDump, jobs.ExportRetained)


def canary(name: str) -> str:
    """Return a confidential value. `name` consists of lowercase letters, and tells where it was."""
    return _PREFIX + name


def remove_canaries(frame: bytes) -> bytes:
    """Return an encoded request without canaries, which its sender could not have known."""
    return frame.replace(_PREFIX.encode(), b"_" * len(_PREFIX))


class LeakChecker:
    """Runs the cluster's node jobs, and reports canaries that reach `user`."""

    def __init__(self, cluster: SimCluster, user: str, read_tables: Callable[[], Tables]) -> None:
        self._world, self._user, self._read_tables = cluster.world, user, read_tables
        self._workers = cluster.workers
        self._trusted: set[Hashable] = set()
        self._contents: dict[Directory, set[str]] = defaultdict(set)
        self._files: dict[TaskId, set[str]] = {}
        self._snapshots: dict[str, set[str]] = defaultdict(set)
        self._numbers = itertools.count()
        for worker in cluster.workers:
            worker.volumes.notes = NODE_ATTRIBUTES
            worker.work_on_volume = partial(execute, self._run_job, worker)
            worker.read_queue = self._read_queue
            worker.host.execute = partial(execute, self._run_command, worker)
            worker.host.on_start = partial(self._check_start, worker, worker.host.on_start)

    def trust(self, specs: Iterable[ServiceSpec]) -> None:
        """Declare an admin's services. The user controls the tasks of all others."""
        self._trusted.update(map(_identify, specs))

    def write(self, directory: Directory, value: str) -> None:
        """Store a canary in a volume or host directory."""
        self._contents[directory].add(value)
        for worker in self._workers:
            for assignment in worker.host.assignments():
                self._check_task(worker, assignment)

    def crash(self, service: str) -> None:
        """Make the tasks of a service exit with an error that quotes their output."""
        for worker in self._workers:
            for assignment in worker.host.assignments():
                if assignment.task.service_name == service:
                    worker.host.crash(assignment.task.id, "crashed: " + quote(canary("output")))

    def check(self, data: bytes, place: str) -> None:
        """Report the canaries in data that has reached this place."""
        self._report(_find_canaries(data), place)

    async def deliver(self, channel: NotificationChannel, message: Notification | None) -> str:
        """Check a notification, in place of the process that sends it."""
        if message is not None:
            self._world.trace.faults["notification"] += "crash" in message.title
            self.check(encode(message), f"{IN_NOTIFICATION}: {message.title}")
        return ""

    def _report(self, values: set[str], place: str) -> None:
        if values:
            self._world.problem(f"violation: {', '.join(sorted(values))} {place}")

    def _read_task(self, worker: Worker, assignment: Assignment) -> set[str]:
        values = _find_canaries(encode(assignment.spec)) | self._files[assignment.task.id]
        for mounted in worker.volumes.list_mounts(assignment.task.id):
            values |= self._contents[mounted.directory]
        return values

    def _read_volume(self, worker: Worker, name: str) -> set[str]:
        directory = worker.volumes.local.get(name)
        return set() if directory is None else self._contents[directory]

    def _check_start(
        self,
        worker: Worker,
        on_start: Callable[[Assignment, Mapping[str, bytes]], None],
        assignment: Assignment,
        files: Mapping[str, bytes],
    ) -> None:
        self._files[assignment.task.id] = _find_canaries(b" ".join(files.values()))
        self._check_task(worker, assignment)
        on_start(assignment, files)

    def _check_task(self, worker: Worker, assignment: Assignment) -> None:
        if _identify(assignment.spec) not in self._trusted:
            self._world.trace.faults["user's task"] += 1
            self._report(self._read_task(worker, assignment), f"{IN_TASK} {assignment.task.name}")

    async def _run_command(
        self, worker: Worker, assignment: Assignment, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        self._world.trace.faults["command in a task"] += 1
        yield ExecOutput(data=_print(self._read_task(worker, assignment)))
        yield ExecOutput(exit_code=0)

    async def _read_queue(self, job: QueueJob) -> int:
        is_confidential = _find_canaries(encode(job))
        raise Rejected(
            "the command failed: " + quote(canary("queueoutput") if is_confidential else "")
        )

    def _run_job(self, worker: Worker, job: Job, stdin: AsyncIterator[bytes]) -> Outputs:
        is_backup = isinstance(job.action, jobs.ReportedAction | jobs.RelayedAction)
        return (self._run_backup_job if is_backup else self._work_on_volume)(worker, job, stdin)

    async def _work_on_volume(
        self, worker: Worker, job: Job, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        yield ExecOutput()
        is_export = isinstance(job.action, jobs.Export)
        self._world.trace.faults["volume export"] += is_export
        yield ExecOutput(
            data=_print(self._read_volume(worker, job.volume.name)) if is_export else b"0"
        )
        yield ExecOutput(exit_code=0)

    async def _run_backup_job(
        self, worker: Worker, job: Job, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        yield ExecOutput()
        await asyncio.sleep(_JOB_S)
        result, copied = BackupResult(), set[str]()
        if isinstance(job.action, _SAVES):
            result = BackupResult(snapshot_id=f"{next(self._numbers):064x}")
            copied = self._snapshots[result.snapshot_id] = set(
                self._read_volume(worker, job.volume.name)
            )
        elif isinstance(job.action, (jobs.Stage, jobs.LoadDump)):
            copied = self._snapshots[job.action.snapshot_id]
            new = Directory(worker.name, job.volume.name, engine=job.volume.engine)
            self._contents[worker.volumes.local.setdefault(job.volume.name, new)] |= copied
        if self._is_users(job):
            self._world.trace.faults[f"user's {job.action}"] += 1
            self._report(copied, f"{IN_BACKUP}: {job.action} {job.volume.name}")
        is_export = isinstance(job.action, _EXPORTS)
        data = (
            _print(self._read_volume(worker, job.volume.name))
            if is_export
            else codec.encode(result)
        )
        yield ExecOutput(data=data, exit_code=0)

    def _is_users(self, job: Job) -> bool:
        """Return whether the user has started the job's operation."""
        tables = self._read_tables()
        for row in list_active(tables):
            series = row.backup and tables.get(BackupSeries, row.backup.series_id)
            is_saving = series and series.volume == job.volume.name and not row.waiting_for
            if row.id == job.operation_id or (is_saving and isinstance(job.action, _SAVES)):
                return row.author == f"deployer {self._user}"
        return False


def _find_canaries(data: bytes) -> set[str]:
    return {value.decode() for value in _CANARY.findall(data)}


def _print(values: set[str]) -> bytes:
    return " ".join(("output", *sorted(values))).encode()


def _identify(spec: ServiceSpec) -> Hashable:
    """Identify the code that a service runs, and who can reach it."""
    run = replace(spec.task.run, stop_signal="", stop_grace_ns=0, drain_timeout_ns=None)
    return spec.name, run, spec.task.networks, spec.ports, spec.routes, spec.backup
