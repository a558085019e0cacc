"""The whole cluster in one world: managers, agents, netproxies, an operator, and a nemesis.

All of these are the real programs, down to the frames they send and the bytes they write. Only
their environment is simulated: network, disks, processes, containers and data planes.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from skep.domain.base import NodeId, TaskId
from skep.domain.identity import current_caller
from skep.domain.messages.session import Assignment
from skep.domain.rows.authority import Authority
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ENGINES
from skep.errors import Retryable
from skep.manager.leader.bootstrap import ManagerConfig
from skep.manager.raft.core.model import DiskFailed, Settings
from skep.manager.reconciler.index import LiveIndex
from skep.manager.server.node import ManagerNode
from skep.manager.store.core.command import Change
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import OutcomeUnknown
from skep.manager.timeseries.core.retention import TimeSeriesStorage
from skep.runtime.env import Env
from skep.worker.core.task import TaskMachine
from tests.sim.checkers.cluster import ClusterChecker
from tests.sim.checkers.data import Process
from tests.sim.cluster.connections import OpenConnections
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.machine import BLOCK, CLUSTER, Worker, first_of, is_troubled
from tests.sim.cluster.operator import Operator
from tests.sim.cluster.plane import PlaneBehavior
from tests.sim.cluster.volumes import Directory, MachineVolumes
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import World
from tests.support.members import founded_by

MANAGERS = 3
WORKERS = 5
# Errors that may end an actor or a process in a world whose disks and leaders fail.
TOLERATED = (OSError, Retryable, OutcomeUnknown, DiskFailed)
ROUNDS_BETWEEN_LOOKS = 8
# The interval between checks of the machines. Their networks are also checked whenever a version
# was
# acknowledged or a task is asked to stop.
LOOK_S = 0.25
# Small enough for snapshots, and managers that need one, within a minute.
SETTINGS = Settings(snapshot_entries=60, retained_entries=10, chunk_bytes=4096)

# How often the indexes of the leader's reconcilers are compared with all rows.
PASSES_PER_CHECK = 10


class SimCluster:
    """See the module. `managers` are those of their present lives. With `has_storage`, workers
    have a Docker engine, and there are configs, secrets, logins and volumes. With `keeps_storage`,
    managers say which nodes store shared volumes."""

    def __init__(
        self,
        world: World,
        settings: Settings = SETTINGS,
        *,
        is_calm: bool = False,
        has_storage: bool = False,
        authority: Authority | None = None,
    ) -> None:
        self.world = world
        self.checker = ClusterChecker(world, is_calm=is_calm)
        self.managers: dict[str, ManagerNode] = {}
        self.workers: list[Worker] = []
        # Machines of the cluster from before a restore, which may still run tasks.
        self.outsiders: list[Worker] = []
        self.connections = OpenConnections(world)
        self.has_storage = has_storage
        self.keeps_storage = False
        self.history_disks: Mapping[str, TimeSeriesStorage] = {}
        # The tasks of jobs that people stop. None: managers may have other reasons as well.
        self.stopped_by_hand: set[TaskId] | None = None
        self.starts: Counter[str] = Counter()
        self._is_calm = is_calm
        self._settings = settings
        self._authority = authority
        self._names = [f"m{number}" for number in range(1, MANAGERS + 1)]
        self.processes = [world.node(name, self._manager) for name in self._names]
        shared: dict[str, Directory] = {}
        for number in range(1, WORKERS + 1):
            volumes = MachineVolumes(f"w{number}", shared)
            worker = Worker(world, volumes, self.control_addresses, self._started, self._signalled)
            self.workers.append(worker)
            worker.on_deletion = partial(self._volume_deleted, worker)
            worker.connections = self.connections
            self.connections.machines.append(worker.name)
        for worker in self.workers:
            self.processes += [worker.agent, worker.proxy]
            if self.has_storage:
                worker.engines = ENGINES
        for process in self.processes:
            process.tolerated = TOLERATED
            # Managers encrypt what they write, and workers keep secrets in memory.
            process.disk.on_write = partial(self.checker.storage.written, process.name)
        LiveIndex.passes_per_check = PASSES_PER_CHECK
        self._rounds = 0
        self._looked_at = 0.0
        self._acknowledged: list[int] = []
        world.always(self._check)

    @property
    def control_addresses(self) -> list[str]:
        """The managers' addresses."""
        return [f"{name}:7100" for name in self._names]

    def boot(self) -> None:
        """Start every process."""
        for process in self.processes:
            process.boot()

    def leader(self) -> ManagerNode | None:
        """The newest leader among the running managers."""
        leading = [node for node in self.up_managers() if node.leader.is_leader]
        return max(leading, key=lambda node: node.leader.term, default=None)

    def up_managers(self) -> list[ManagerNode]:
        """Managers whose process is up and has started."""
        return [node for name, node in self.managers.items() if self.world.nodes[name].is_up]

    def isolate(self, machine: str) -> None:
        """Cut all links between a machine and the others of the cluster."""
        for other in sorted({process.machine for process in self.processes} - {machine}):
            self.world.network.cut(machine, other)
            self.world.network.cut(other, machine)

    def list_running(self) -> list[Process]:
        """Return the processes of tasks on all machines."""
        return [
            Process(worker.name, assignment, worker.volumes.list_mounts(assignment.task.id))
            for worker in (*self.workers, *self.outsiders)
            for assignment in worker.host.assignments()
        ]

    # ---------------------------------------------------------------------------- processes

    async def _manager(self, env: Env) -> None:
        died: asyncio.Future[BaseException] = asyncio.Future()
        me = self._names.index(env.node) + 1
        founding = founded_by({place: f"{n}:7000" for place, n in enumerate(self._names, start=1)})
        node = ManagerNode(
            env,
            env.transport,
            ManagerConfig(
                CLUSTER,
                NodeId(env.node),
                BLOCK,
                me,
                founding,
                authority=self._authority,
                is_local=True,
                # Five addresses, so that networks have to grow.
                subnet_prefix=29,
            ),
            settings=self._settings,
            history=self.history_disks.get(env.node),
            on_fatal=first_of(died),
        )
        node.components.manages_storage = self.keeps_storage
        self._watch(env.node, node)
        await node.start()
        self.managers[env.node] = node
        raise await died

    def _watch(self, name: str, node: ManagerNode) -> None:
        """Show the checkers each transaction, and each command before and after it is applied."""
        store, checker = node.store, self.checker
        apply, seen = store.apply, list[Change]()
        store.subscribe(seen.extend)

        def checked(index: int, command: bytes) -> object:
            checker.applying(name, index, command)
            seen.clear()
            result = apply(index, command)
            checker.applied(name, index, seen, store.tables)
            return result

        def noted(command: bytes, *, term: int, **more: Any) -> Awaitable[object]:
            checker.proposing(command, term)
            return propose(command, term=term, **more)

        def inspected(fn: Callable[[Transaction], object], **options: Any) -> Awaitable[object]:
            caller = current_caller.get()

            def write(tx: Transaction) -> object:
                result = fn(tx)
                checker.permissions.check_transaction(tx, caller, options.get("term"))
                checker.reports.check_transaction(tx, caller)
                return result

            return update(write, **options)

        propose, update = node.raft.propose, store.update
        # Replaces the methods of these instances only.
        setattr(store, "apply", checked)  # noqa: B010
        setattr(store, "update", inspected)  # noqa: B010
        setattr(node.raft, "propose", noted)  # noqa: B010

    # ------------------------------------------------------------------------------- checks

    def _check(self) -> None:
        """Called after each round of callbacks, of which there are tens of thousands."""
        self._rounds += 1
        now, acknowledged = self.world.loop.virtual_now, self._acknowledged
        is_due = now - self._looked_at >= LOOK_S
        if self._rounds % ROUNDS_BETWEEN_LOOKS == 0:
            self._check_leaders()
            acknowledged = [worker.progress.applied_version for worker in self.workers]
            is_due = is_due or acknowledged != self._acknowledged
        if is_due:
            self._check_machines(now, acknowledged)

    def _check_leaders(self) -> None:
        for node in self.up_managers():
            if node.leader.is_leader:
                self.checker.leads(node.config.node_id, node.leader.term)

    def _check_machines(self, now: float, acknowledged: list[int]) -> None:
        self._looked_at, self._acknowledged = now, acknowledged
        managers = self.processes[:MANAGERS]
        for worker in self.workers:
            is_calm = worker.plane_behavior.is_calm()
            if not is_calm or is_troubled(self.world, [*managers, worker.proxy]):
                worker.quiet_since = now
            if self.has_storage:
                if is_troubled(self.world, [*managers, worker.agent]):
                    worker.reachable_since = now
                node_id = NodeId(worker.name)
                self.checker.storage.check(
                    node_id, worker.dependencies, now, worker.reachable_since
                )
        self.checker.traffic.check([worker.network_state() for worker in self.workers], now)

    def _volume_deleted(self, worker: Worker, removed: RemovedVolume) -> None:
        running = [each.task for each in worker.host.assignments()]
        self.checker.storage.volume_deleted(NodeId(worker.name), removed, running)

    def _started(self, worker: Worker, assignment: Assignment, given: Mapping[str, bytes]) -> None:
        """A process starts: check for another one of its slot that had to end before."""
        task = assignment.task
        self.checker.started(NodeId(worker.name), task, given)
        process = Process(worker.name, assignment, worker.volumes.list_mounts(task.id))
        self.checker.data.started(process, self.list_running())
        self.starts[task.name] += 1
        self._check_beside(worker, task)
        slot = (task.service_id, task.run_slot)
        for other in self.workers:
            for running in other.host.assignments():
                is_same = (running.task.service_id, running.task.run_slot) == slot
                # A removed task no longer holds its slot.
                if (
                    is_same
                    and not self.checker.is_removed(running.task.id)
                    and self.checker.updates.was_unwanted_before(running.task.id, task.id)
                ):
                    self._report_if_calm(
                        "two processes of one slot", f"{task.name} {running.task.id}"
                    )

    def _report_if_calm(self, what: str, story: str) -> None:
        """In a world without faults, report what is excused in a storm."""
        if self._is_calm:
            self.world.problem(f"{what}: {story}")

    def _check_beside(self, worker: Worker, new: Task) -> None:
        """On one machine, tasks of one slot run one after the other, except for start-first
        updates and runs of jobs. Exclusive tasks do so on all machines."""
        core = worker.view.core if worker.view is not None else None
        for other in self.workers:
            for running in other.host.assignments():
                old = running.task
                is_other_run = old.service_id == new.service_id and old.run != new.run
                if is_other_run and running.spec.task.is_exclusive:
                    self.world.problem(
                        f"violation: {new.name} of run {new.run} starts beside run {old.run}"
                    )
                if old.name != new.name:
                    continue
                machine = core.task(old.id) if core is not None else None
                is_handover = machine is not None and not machine.should_stop
                if core is not None and (newer := core.task(new.id)) is not None:
                    # The whole slot is being removed while the newer task starts.
                    is_handover |= newer.should_stop
                is_handover &= (old.revision, old.run) != (new.revision, new.run)
                if running.spec.task.is_exclusive or (other is worker and not is_handover):
                    self.world.problem(
                        f"violation: {new.id} ({new.name}) starts on {worker.name} beside {old.id} "
                        f"on {other.name}"
                    )

    def _signalled(self, worker: Worker, assignment: Assignment) -> None:
        """A task gets its stop signal: check which netproxies could still send it a connection."""
        core = worker.view.core if worker.view is not None else None
        machine = core.task(assignment.task.id) if core is not None else None
        # An exclusive task is stopped by its own worker if that has no leader.
        is_unwanted = machine is not None and machine.should_stop and not machine.stop_reason
        self.checker.signalled(NodeId(worker.name), assignment.task.id, is_unwanted=is_unwanted)
        by_hand, task = self.stopped_by_hand, assignment.task
        if is_unwanted and task.run and by_hand is not None and task.id not in by_hand:
            self.world.problem(
                f"violation: managers stop {task.name} of run {task.run}, which is at work"
            )
        if machine is None or not is_unwanted:
            return  # Its own worker stops it at once, since it is unhealthy or without a leader.
        network_states = [other.network_state() for other in self.workers if other.proxy.is_up]
        now, task = self.world.now(), assignment.task
        self._check_requests(worker, machine)
        self.checker.traffic.check(network_states, now)
        for network_state in network_states:
            if ways := self.checker.traffic.ways_to(task, network_state):
                story = f"{task.id} on {worker.name}: {network_state.name} by {', '.join(ways)}"
                self._report_if_calm("signalled while in use", story)

    def _check_requests(self, worker: Worker, machine: TaskMachine) -> None:
        """A task that has served gets its stop signal: check whether a client still waits for an
        answer."""
        of, has_served = machine.assignment, machine.status.state is TaskState.RUNNING
        has_clients = has_served and bool(of.spec.ports or of.task.attachments)
        if has_clients and worker.requests.are_cut(of.task, of.spec.task.run):
            self._report_if_calm(
                "signalled with requests under way", f"{of.task.id} on {worker.name}"
            )


async def run_operator(cluster: SimCluster, until: float) -> Operator:
    """Start an operator on a machine of its own."""
    workers = [worker.name for worker in cluster.workers]
    operator = Operator(
        cluster.world, cluster.control_addresses, workers, cluster.checker.stack_rollbacks
    )
    operator.storage.is_used = cluster.has_storage
    env = cluster.world.node("operator").boot()
    env.spawn("operator", operator.run(env, until))
    return operator


def make_nemesis(cluster: SimCluster) -> Nemesis:
    """All kinds of faults, including those of tasks and data planes."""
    world, rng = cluster.world, cluster.world.rng("trouble")

    def tasks() -> None:
        host = rng.choice(cluster.workers).host
        host.turn_bad(
            TaskBehavior(
                prepare_error=rng.choice((0.0, 0.3)),
                start_error=rng.choice((0.0, 0.3)),
                hang=rng.choice((0.0, 0.2)),
                mean_call_s=rng.choice((0.02, 0.5)),
                crash_rate=rng.choice((0.0, 0.1, 0.5)),
                ignores_signal=rng.choice((0.0, 0.5)),
                sick=rng.choice((0.0, 0.3)),
            )
        )
        nemesis.note("bad_tasks", host.machine)
        nemesis.later(rng.uniform(2.0, 20.0), lambda: setattr(host, "behavior", TaskBehavior()))

    def planes() -> None:
        behavior = rng.choice(cluster.workers).plane_behavior
        behavior.mean_apply_s, behavior.error = rng.choice((0.005, 1.0)), rng.choice((0.0, 0.5))
        nemesis.note("bad_plane", f"{behavior}")
        nemesis.later(rng.uniform(2.0, 20.0), lambda: calm_plane(behavior))

    def leaders() -> None:
        leader = cluster.leader()
        if leader is not None:
            nemesis.topple(world.nodes[leader.config.node_id], rng)

    # There are few managers, and their faults matter most.
    victims = cluster.processes + cluster.processes[:MANAGERS] * 3
    extra = {"tasks": tasks, "planes": planes, "leaders": leaders}
    nemesis = Nemesis(world, victims, extra=extra)
    return nemesis


def calm_plane(behavior: PlaneBehavior) -> None:
    """Let a data plane work without delays and errors."""
    behavior.mean_apply_s, behavior.error = 0.005, 0.0


@contextmanager
def errors_are_problems(world: World) -> Generator[None]:
    """Report logged errors as problems, unless a fault explains them."""
    logger = logging.getLogger("skep")
    listener = _Listener(world)
    before = logger.propagate, logger.level
    logger.addHandler(listener)
    logger.propagate = False
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.removeHandler(listener)
        logger.propagate, logger.level = before[0], before[1]


class _Listener(logging.Handler):
    def __init__(self, world: World) -> None:
        super().__init__(logging.ERROR)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self._world.trace.note("log", record.getMessage())
        if error is not None and not isinstance(error, TOLERATED):
            self._world.problem(f"{record.getMessage()}: {error!r}")
