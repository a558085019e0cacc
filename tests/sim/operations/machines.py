"""What nodes do for operations: a model of their jobs, reboots and installations.

It is the ground truth that operations are judged by. Jobs arrive through the production streams
and agents. A volume's content is the set of its generations, in which a restore or an import
leaves a negative *stamp*. Earlier writes are retained, so that the data checker accepts it.
"""

from __future__ import annotations

import contextlib
import itertools
import zlib
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from functools import partial
from unittest import mock

from skep.api import codec
from skep.domain.base import NodeId, pairs, replace
from skep.domain.messages.backups import BackupJob, BackupResult
from skep.domain.messages.execution import (
    ExecOutput,
    ReleasePackage,
)
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.messages.session import Assignment
from skep.domain.principal import Principal
from skep.domain.rows.backups import RepositoryLocation
from skep.domain.rows.nodes import (
    REBOOT_ATTRIBUTE,
    REBOOT_SUPPORTED,
    RELEASE_ATTRIBUTE,
    NodeDescription,
)
from skep.domain.rows.objects import Volume
from skep.errors import CallError
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.operations.backups.adapters import backend
from skep.manager.operations.backups.context import SavedSnapshot
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.jobs import run_job
from skep.runtime.env import Env
from skep.worker.adapters.reboot import Rebooter
from skep.worker.agent.agent import Agent
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.protocol import Execution
from skep.worker.volumes.core import jobs
from skep.worker.volumes.core.jobs import Job
from tests.sim.checkers.data import Process
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.volumes import Directory
from tests.support.fake_backups import FakeBackend, FakeSnapshot
from tests.support.restores import NODE_ATTRIBUTES

ON_NODE_OUT_OF_SERVICE = "while it is rebooted or upgraded"
TWO_NODES = "two nodes are out of service"
TWO_JOBS = "two jobs work on the same files"
UNDER_A_TASK = "under a running task"
WITHOUT_DATA = "starts without the current data"

JOB_S = 0.5
SHUTDOWN_S, OUTAGE_S = 1.5, 1.0
WRITE_INTERVAL_S = 0.25
# The generation that marks a volume into which a dump has yet to be loaded.
_INCOMPLETE = 0
_READS = (jobs.SaveFiles, jobs.SaveDump, jobs.ExportDump)


def stamp(name: str) -> int:
    """Return the generation that the restore or import with this ID leaves in a volume."""
    return -1 - zlib.crc32(name.encode())


def patch_restic() -> contextlib.AbstractContextManager[object]:
    """Replace the restic processes of the leader with repositories in memory."""
    return mock.patch.object(backend, "ResticBackend", partial(_Backend, defaultdict(dict)))


class Machines:
    """The workers of a cluster. With faults, jobs may outlive their operations, and overlap.

    Attributes:
        homes: For each volume, the copy to which the first replica has last written.
        reads: For each snapshot or export, whether it has the volume's last write.
        checked: The stamps that check commands have seen.
        starts: The machine on which each task has started, by task ID.
        on_start: Called with each process that starts.
    """

    def __init__(self, cluster: SimCluster, *, is_calm: bool) -> None:
        self.homes: dict[str, Directory] = {}
        self.reads: dict[str, bool] = {}
        self.checked: set[int] = set()
        self.on_start: Callable[[Process], None] = lambda _: None
        self.starts: dict[str, str] = {}
        self.boots = Counter[str]()
        self.releases: dict[str, str] = {}
        self.is_shared: set[str] = set()
        """The names of the services that may have several replicas on one volume."""
        self.is_foreign: Callable[[str], bool] = lambda _: False
        """Returns whether a service belongs to another workload, which checks its own data."""
        self._cluster, self._world, self._is_calm = cluster, cluster.world, is_calm
        self._last_write: dict[str, int] = {}
        self._discarded: set[str] = set()
        """The volumes that may be empty, until their next write."""
        self._staged: dict[tuple[str, str], int] = {}
        self._was_staged: set[tuple[str, str]] = set()
        self._out_of_service: set[str] = set()
        self._jobs = Counter[tuple[str, str, str]]()
        self._latest_jobs: dict[tuple[str, str], Job] = {}
        self._numbers = itertools.count()
        for worker in cluster.workers:
            self._equip(worker)
        self._write_periodically()

    def has_current_data(self, directory: Directory | None) -> bool:
        """Return whether a copy is complete, and has the first replica's last write."""
        if directory is None or _INCOMPLETE in directory.generations:
            return False
        return self._last_write.get(directory.name) in {None, *directory.generations}

    def forget_writes(self, volume: str) -> None:
        """Record that the operator has given up a volume's data."""
        self._last_write.pop(volume, None)
        self._discarded.add(volume)

    def find_copy(self, machine: str, volume: str) -> Directory | None:
        """Return a machine's copy of a volume, if it has one."""
        (worker,) = (worker for worker in self._cluster.workers if worker.name == machine)
        return worker.volumes.local.get(volume)

    def list_current_copies(self, volume: str) -> list[Directory]:
        """Return the copies of a volume that have its last write."""
        copies = (worker.volumes.local.get(volume) for worker in self._cluster.workers)
        return [copy for copy in copies if copy is not None and self.has_current_data(copy)]

    def _equip(self, worker: Worker) -> None:
        worker.boot_id = f"{worker.name}-0"
        worker.volumes.notes += (
            (PEER_PORT_ATTRIBUTE, "7400"),
            (REBOOT_ATTRIBUTE, REBOOT_SUPPORTED),
            *NODE_ATTRIBUTES,
        )
        worker.equip = partial(self._start_agent, worker)
        worker.work_on_volume = partial(execute, self._run_job, worker)
        worker.install = partial(execute, self._install, worker)
        worker.host.ends_one_offs = False
        worker.host.execute = partial(execute, self._run_check, worker)
        worker.host.on_start = partial(self._check_start, worker, worker.host.on_start)

    def _report_if_calm(self, text: str) -> None:
        if self._is_calm:
            self._world.problem(f"violation: {text}")

    # ------------------------------------------------------------------------------------ tasks

    def _write_periodically(self) -> None:
        for process in self._cluster.list_running():
            self._write(process)
        self._world.after(WRITE_INTERVAL_S, self._write_periodically)

    def _list_tracked(self, process: Process) -> list[Directory]:
        """Return the directories of a first replica, unless the operator has given them up."""
        task, data = process.task, self._cluster.checker.data
        if task.slot != 1 or task.origin is not None or self.is_foreign(task.service_name):
            return []
        directories = (mounted.directory for mounted in process.mounts)
        return [directory for directory in directories if not data.is_given_up(process, directory)]

    def _write(self, process: Process) -> None:
        if directories := self._list_tracked(process):
            is_single = process.task.service_name not in self.is_shared
            self._cluster.checker.data.write(process, is_single=is_single)
            for directory in directories:
                self.homes[directory.name] = directory
                self._discarded.discard(directory.name)
                self._last_write[directory.name] = max(directory.generations)

    def _check_start(
        self,
        worker: Worker,
        on_start: Callable[[Assignment, Mapping[str, bytes]], None],
        assignment: Assignment,
        files: Mapping[str, bytes],
    ) -> None:
        task = assignment.task
        process = Process(worker.name, assignment, worker.volumes.list_mounts(task.id))
        for directory in self._list_tracked(process):
            if not self.has_current_data(directory):
                self._world.problem(f"violation: {task.name} {WITHOUT_DATA} on {worker.name}")
        on_start(assignment, files)
        self.starts[task.id] = worker.name
        self.on_start(process)
        self._write(process)

    async def _run_check(
        self, worker: Worker, assignment: Assignment, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        mounts = worker.volumes.list_mounts(assignment.task.id)
        yield ExecOutput()
        with self._working(worker, assignment.task.id):
            await worker.agent.env.clock.sleep(JOB_S)
        for mounted in mounts:
            self.checked |= mounted.directory.generations
        yield ExecOutput(exit_code=0)

    # ------------------------------------------------------------------------------------- jobs

    @contextlib.contextmanager
    def _working(self, worker: Worker, volume: str, operation_id: str = "") -> Iterator[None]:
        key = worker.name, volume, operation_id
        if worker.name in self._out_of_service:
            self._report_if_calm(f"a job starts on {worker.name} {ON_NODE_OUT_OF_SERVICE}")
        # The next job of an operation may arrive before its canceled job has ended.
        if any(
            other[:2] == key[:2] and not (operation_id and other == key) for other in +self._jobs
        ):
            self._report_if_calm(f"{TWO_JOBS}: {volume} on {worker.name}")
        self._jobs[key] += 1
        try:
            yield
        finally:
            self._jobs[key] -= 1

    def _open(self, worker: Worker, volume: str) -> Directory:
        return worker.volumes.local.setdefault(volume, Directory(worker.name, volume))

    def _read(self, worker: Worker, volume: str) -> str:
        name = f"{next(self._numbers):064x}"
        self.reads[name] = self.has_current_data(worker.volumes.local.get(volume))
        return name

    def _replace(self, worker: Worker, volume: str) -> set[int]:
        """Return the generations of a copy whose files are about to be replaced."""
        directory = self._open(worker, volume)
        for process in self._cluster.list_running():
            if any(mounted.directory is directory for mounted in process.mounts):
                self._world.problem(f"violation: {directory} is replaced {UNDER_A_TASK}")
        return directory.generations

    def _fill(self, worker: Worker, volume: str, generation: int) -> None:
        """Put other data in place. If the volume was lost, it stands in for the earlier writes."""
        generations = self._replace(worker, volume)
        # The machine of a removed node still has its copy.
        rows = lifecycle.read_tables(self._cluster).all(Volume)
        is_reported = any(row.name == volume and row.ledger.losses for row in rows)
        if volume in self.homes and (is_reported or not self.list_current_copies(volume)):
            generations |= self.homes[volume].generations
        if volume in self.homes and is_reported:
            self._cluster.checker.data.note_replaced(volume)
        generations.discard(_INCOMPLETE)
        generations.add(generation)

    def _run_job(self, worker: Worker, job: Job, stdin: AsyncIterator[bytes]) -> Outputs:
        is_backup = isinstance(job.action, jobs.ReportedAction | jobs.RelayedAction)
        return (self._run_backup_job if is_backup else self._work_on_volume)(worker, job, stdin)

    async def _work_on_volume(
        self, worker: Worker, job: Job, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        transfer, clock = job.action, worker.agent.env.clock
        with self._working(worker, job.volume.name):
            yield ExecOutput(data=b"0" if isinstance(transfer, jobs.MoveStep) else b"")
            if not isinstance(transfer, jobs.MoveStep):
                await clock.sleep(JOB_S)
                yield ExecOutput(data=self._read(worker, job.volume.name).encode())
            elif isinstance(transfer, jobs.Receive):
                source = self.find_copy(transfer.link.node_id, job.volume.name)
                files = set(source.generations if source else ())
                # An interrupted pass leaves files that are neither the old nor the new ones.
                self._replace(worker, job.volume.name).clear()
                await clock.sleep(JOB_S)
                self._replace(worker, job.volume.name).update(files)
            elif isinstance(transfer, jobs.Send):
                await clock.sleep(JOB_S)
        yield ExecOutput(exit_code=0)

    async def _run_backup_job(
        self, worker: Worker, job: Job, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        if isinstance(job.action, jobs.RetainedAction):
            yield ExecOutput(problem="retained copies are not modeled")
            return
        self._latest_jobs[worker.name, job.volume.name] = job
        with self._working(worker, job.volume.name, job.operation_id):
            yield ExecOutput()
            if isinstance(job.action, (jobs.ImportDump, jobs.StageArchive)):
                assert [chunk async for chunk in stdin]
            await worker.agent.env.clock.sleep(JOB_S)
        if self._latest_jobs[worker.name, job.volume.name] is not job:
            yield ExecOutput(problem="another job for the volume has stopped this one")
            return
        task_id = getattr(job.action, "task_id", None)
        if task_id is not None and task_id not in worker.host.running():
            yield ExecOutput(problem="the task is not running")
            return
        key = job.operation_id, job.volume.name
        if isinstance(job.action, jobs.Swap) and key not in self._was_staged:
            yield ExecOutput(problem="no files are staged for this restore")
            return
        name = self._read(worker, job.volume.name) if isinstance(job.action, _READS) else ""
        self._restore(worker, job)
        is_export = isinstance(job.action, jobs.ExportDump)
        result = name.encode() if is_export else codec.encode(BackupResult(snapshot_id=name))
        yield ExecOutput(data=result, exit_code=0)

    def _restore(self, worker: Worker, job: Job) -> None:
        key, own = (job.operation_id, job.volume.name), stamp(job.operation_id)
        if isinstance(job.action, jobs.Stage):
            self._was_staged.add(key)
        match job.action:
            case jobs.CheckSpace():
                pass
            case jobs.StageArchive():
                self._staged[key] = own
            case jobs.Stage():
                is_complete = job.action.snapshot_id or job.volume.name in self._discarded
                self._staged[key] = own if is_complete else _INCOMPLETE
            case jobs.Swap() if key in self._staged:
                self._fill(worker, job.volume.name, self._staged.pop(key))
            case jobs.LoadDump() | jobs.ImportDump():
                self._open(worker, job.volume.name).generations.discard(_INCOMPLETE)
                self._open(worker, job.volume.name).generations.add(own)
            case jobs.Revert():
                self._staged.pop(key, None)
                if self._open(worker, job.volume.name).generations & {own, _INCOMPLETE}:
                    self._replace(worker, job.volume.name).difference_update({own, _INCOMPLETE})

    # ------------------------------------------------------------------------------ maintenance

    def _take_out_of_service(self, worker: Worker, go_down: Callable[[], None]) -> None:
        if self._out_of_service:
            self._report_if_calm(f"{TWO_NODES}: {worker.name} and {min(self._out_of_service)}")
        if any(machine == worker.name for machine, *_ in +self._jobs):
            self._report_if_calm(f"a job runs on {worker.name} {ON_NODE_OUT_OF_SERVICE}")
        self._out_of_service.add(worker.name)

        def come_back() -> None:
            self._out_of_service.discard(worker.name)
            worker.proxy.boot()
            worker.agent.boot()

        self._world.after(SHUTDOWN_S, go_down)
        self._world.after(SHUTDOWN_S + OUTAGE_S, come_back)

    def _start_agent(self, worker: Worker, env: Env, agent: Agent, _: NodeDescription) -> None:
        def power_cycle() -> None:
            if worker.host.assignments():
                self._report_if_calm(f"a task runs on {worker.name} {ON_NODE_OUT_OF_SERVICE}")
            self.boots[worker.name] += 1
            worker.boot_id = f"{worker.name}-{self.boots[worker.name]}"
            lifecycle.cut_power(worker)

        async def reboot() -> str:
            self._take_out_of_service(worker, power_cycle)
            return ""

        worker.directed = Rebooter(env, worker.boot_id, reboot, lambda _: None).apply_directive

    async def _install(
        self, worker: Worker, package: ReleasePackage, stdin: AsyncIterator[bytes]
    ) -> Outputs:
        def restart() -> None:
            self.releases[worker.name] = package.release
            worker.attributes = pairs(
                {**dict(worker.attributes), RELEASE_ATTRIBUTE: package.release}
            )
            worker.agent.crash()

        yield ExecOutput()
        assert [chunk async for chunk in stdin]
        self._take_out_of_service(worker, restart)
        await worker.agent.env.clock.sleep(2 * SHUTDOWN_S)


async def execute(run: Callable[..., Outputs], worker: Worker, request: object) -> Execution:
    """Start a job, as `run(worker, request, stdin)`."""
    return GeneratorExecution(partial(run, worker, request))


class _Backend(FakeBackend):
    """One leader's access to in-memory repositories. Nodes save the volumes."""

    def __init__(self, repositories: dict[str, dict[str, FakeSnapshot]], execs: ExecProxy) -> None:
        super().__init__()
        self.repositories = repositories
        self._execs = execs

    def is_connected(self, node_id: NodeId) -> bool:
        sessions = self._execs.leader.dispatcher
        return sessions is not None and sessions.session_of(node_id) is not None

    async def save_volume(
        self, location: RepositoryLocation, node_id: NodeId, job: BackupJob, principal: Principal
    ) -> SavedSnapshot:
        try:
            result = await run_job(self._execs, node_id, replace(job, repository=None), principal)
        except CallError as error:
            raise BackupFailed(error.message) from None
        self.repositories[location.path][result.snapshot_id] = FakeSnapshot(job.operation_id)
        return SavedSnapshot(result.snapshot_id)
