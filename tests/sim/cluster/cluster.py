"""A complete cluster in one world: managers, agents, netproxies, an operator, and a nemesis.

The components run production code, down to the frames they send and the bytes they write. Only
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

from skep.client import ClientError
from skep.domain.base import NodeId, TaskId
from skep.domain.identity import current_caller
from skep.domain.messages.session import Assignment
from skep.domain.rows.authority import Authority
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ENGINES
from skep.errors import Retryable
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.cluster.timeseries.core.retention import TimeSeriesStorage
from skep.manager.database.raft.core.model import DiskFailed, Settings
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.server.node import ManagerNode
from skep.runtime.env import Env
from skep.worker.core import stopping
from skep.worker.core.task import TaskMachine
from tests.sim.checkers.clients import ClientChecker
from tests.sim.checkers.cluster import ClusterChecker
from tests.sim.checkers.data import Process
from tests.sim.checkers.traffic import SETTLED_S
from tests.sim.checkers.views import ViewChecker
from tests.sim.cluster.connections import OpenConnections
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.machine import (
    BLOCK,
    CLUSTER,
    Worker,
    first_of,
    is_disk_troubled,
    is_troubled,
)
from tests.sim.cluster.operator import Operator
from tests.sim.cluster.plane import PlaneBehavior
from tests.sim.cluster.volumes import Directory, MachineVolumes
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import World
from tests.support.members import voters_at

MANAGERS = 3
WORKERS = 5
# Errors that may terminate an actor or a process when disks and leaders fail.
TOLERATED = (OSError, Retryable, OutcomeUnknown, DiskFailed)
ROUNDS_PER_CHECK = 8
# Interval between machine checks. Networks are also checked whenever a version is acknowledged or a
# task is asked to stop.
CHECK_INTERVAL_S = 0.25
# Small enough that snapshots are taken and sent within a minute.
SETTINGS = Settings(snapshot_entries=60, retained_entries=10, chunk_bytes=4096)

# How often the indexes of the leader's reconcilers are verified against all rows.
PASSES_PER_CHECK = 10


class SimCluster:
    """A simulated cluster, with its invariant checkers attached.

    Attributes:
        managers: The current incarnation of each manager.
        has_storage: Whether workers have a Docker engine, and configs, secrets, registry
            credentials and volumes are used.
        keeps_storage: Whether managers choose the nodes that store shared volumes.
    """

    def __init__(
        self,
        world: World,
        settings: Settings = SETTINGS,
        *,
        is_calm: bool = False,
        has_storage: bool = False,
        authority: Authority | None = None,
        managers: int = MANAGERS,
        workers: int = WORKERS,
    ) -> None:
        self.world = world
        self.checker = ClusterChecker(world, is_calm=is_calm)
        self._clients = ClientChecker(lambda text: world.problem(f"violation: {text}"))
        self._views = ViewChecker(lambda text: world.problem(f"violation: {text}"))
        self.managers: dict[str, ManagerNode] = {}
        self.workers: list[Worker] = []
        # Clones, and machines from before a restore, which may still be running tasks.
        self.outsiders: list[Worker] = []
        self.connections = OpenConnections(world)
        self.has_storage = has_storage
        self.keeps_storage = False
        self.mesh_mtu = 0
        self.history_disks: Mapping[str, TimeSeriesStorage] = {}
        # Job tasks that users stopped. If None, managers may also stop job tasks for other reasons.
        self.stopped_by_users: set[TaskId] | None = None
        self.starts: Counter[str] = Counter()
        # While a manager starts, `managers` still has its previous incarnation.
        self._lives: dict[str, int] = {}
        self.is_calm = is_calm
        self._settings = settings
        self._authority = authority
        self._names = [f"m{number}" for number in range(1, managers + 1)]
        self.processes = [world.node(name, self._manager) for name in self._names]
        shared: dict[str, Directory] = {}
        for number in range(1, workers + 1):
            volumes = MachineVolumes(f"w{number}", shared)
            worker = Worker(world, volumes, self.control_addresses, self._started, self._signaled)
            self.workers.append(worker)
            worker.on_deletion = partial(self._volume_deleted, worker)
            volumes.on_deletion = self._directory_deleted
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
        self._checked_at = 0.0
        self._acknowledged: list[int] = []
        self._applied = 0
        world.always(self._check)
        # A restored cluster gets a new checker.
        world.final_checks.append(lambda: self.checker.operations.check_ended())

    @property
    def control_addresses(self) -> list[str]:
        """The managers' addresses."""
        return [f"{name}:7100" for name in self._names]

    def boot(self) -> None:
        """Start every process."""
        for process in self.processes:
            process.boot()

    def leader(self) -> ManagerNode | None:
        """Return the running leader with the highest term, if any."""
        leading = [node for node in self.up_managers() if node.leader.is_leader]
        return max(leading, key=lambda node: node.leader.term, default=None)

    def up_managers(self) -> list[ManagerNode]:
        """Return the managers that are up and have finished starting."""
        processes = self.world.nodes
        return [
            node
            for name, node in self.managers.items()
            if processes[name].is_up and self._lives[name] == processes[name].lives
        ]

    def after_commits(self, check: Callable[[], None]) -> None:
        """Like `World.always`, but call `check` only if there is a leader whose store may have
        changed.
        """
        checked = 0

        def check_if_changed() -> None:
            nonlocal checked
            if checked != self._applied and self.leader() is not None:
                checked = self._applied
                check()

        self.world.always(check_if_changed)

    def isolate(self, machine: str) -> None:
        """Cut all links between a machine and the rest of the cluster."""
        for other in sorted({process.machine for process in self.processes} - {machine}):
            self.world.network.cut(machine, other)
            self.world.network.cut(other, machine)

    def cut_off_from_managers(self, worker: Worker) -> None:
        """Cut the links between a worker and the managers. It still reaches the other workers."""
        for name in self._names:
            self.world.network.cut(worker.name, name)
            self.world.network.cut(name, worker.name)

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
        raft_id = self._names.index(env.node) + 1
        initial_members = voters_at(
            {number: f"{n}:7000" for number, n in enumerate(self._names, start=1)}
        )
        node = ManagerNode(
            env,
            env.transport,
            ManagerConfig(
                CLUSTER,
                NodeId(env.node),
                BLOCK,
                raft_id,
                initial_members,
                authority=self._authority,
                is_local=True,
                # Only five addresses, so that networks must be expanded.
                subnet_prefix=29,
                mesh_mtu=self.mesh_mtu,
            ),
            settings=self._settings,
            history=self.history_disks.get(env.node),
            on_fatal=first_of(died),
        )
        node.components.manages_storage = self.keeps_storage
        self._watch(env.node, node)
        await node.start()
        self.managers[env.node] = node
        self._lives[env.node] = self.world.nodes[env.node].lives
        raise await died

    def _watch(self, name: str, node: ManagerNode) -> None:
        """Pass each transaction to the checkers, and each command before and after it is
        applied.
        """
        store, checker = node.store, self.checker
        apply, seen = store.apply, list[Change]()
        store.subscribe(seen.extend)

        def checked_apply(index: int, command: bytes) -> object:
            checker.applying(name, index, command)
            seen.clear()
            self._applied += 1
            result = apply(index, command)
            checker.applied(name, index, seen, store.tables)
            return result

        def recorded_propose(command: bytes, *, term: int, **more: Any) -> Awaitable[object]:
            checker.proposing(command, term)
            return propose(command, term=term, **more)

        def inspected_update(
            fn: Callable[[Transaction], object], **options: Any
        ) -> Awaitable[object]:
            caller = current_caller.get()

            def write(tx: Transaction) -> object:
                result = fn(tx)
                checker.permissions.check_transaction(tx, caller, options.get("term"))
                checker.reports.check_transaction(tx, caller)
                return result

            return update(write, **options)

        propose, update = node.raft.propose, store.update
        # Replaces the methods of these instances only.
        setattr(store, "apply", checked_apply)  # noqa: B010
        setattr(store, "update", inspected_update)  # noqa: B010
        setattr(node.raft, "propose", recorded_propose)  # noqa: B010

    # ------------------------------------------------------------------------------- checks

    def _check(self) -> None:
        """Run the checks that are due. Called after each of tens of thousands of callback
        rounds.
        """
        self._rounds += 1
        now, acknowledged = self.world.loop.virtual_now, self._acknowledged
        is_due = now - self._checked_at >= CHECK_INTERVAL_S
        if self._rounds % ROUNDS_PER_CHECK == 0:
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
        self._checked_at, self._acknowledged = now, acknowledged
        if self.checker.is_reverted:
            return  # Machines may have endpoints and secrets from another history.
        managers = self.processes[: len(self._names)]
        for worker in self.workers:
            has_fault = is_troubled(self.world, [*managers, worker.proxy])
            if has_fault or not worker.plane_behavior.is_calm():
                worker.quiet_since = now
            if has_fault or not worker.progress.is_connected:
                worker.connected_since = now
            if self.has_storage:
                if is_troubled(self.world, [*managers, worker.agent]):
                    worker.reachable_since = now
                node_id = NodeId(worker.name)
                self.checker.storage.check(
                    node_id, worker.dependencies, now, worker.reachable_since
                )
        self.checker.traffic.check([worker.network_state() for worker in self.workers], now)
        self.checker.groups.check(self.world, self.workers)
        is_slow = any(p.is_paused or is_disk_troubled(p) for p in managers)
        leader = None if is_slow else self.leader()
        self._clients.check(leader, [*self.workers, *self.outsiders], now)
        if leader is not None:
            self._views.check(leader.store, self.workers, now)

    def _volume_deleted(self, worker: Worker, removed: RemovedVolume) -> None:
        running = [assignment.task for assignment in worker.host.assignments()]
        self.checker.storage.volume_deleted(NodeId(worker.name), removed, running)

    def _directory_deleted(self, directory: Directory) -> None:
        remaining = (found for w in self.workers for found in w.volumes.list_directories())
        self.checker.data.deleted(directory, remaining)

    def _started(self, worker: Worker, assignment: Assignment, given: Mapping[str, bytes]) -> None:
        """Check a starting process, including that its slot's predecessor has exited."""
        task = assignment.task
        self.checker.started(NodeId(worker.name), task, given)
        process = Process(worker.name, assignment, worker.volumes.list_mounts(task.id))
        self.checker.data.started(process, self.list_running())
        self.starts[task.name] += 1
        self._check_overlap(worker, task)
        self.checker.groups.started(assignment, worker.host.assignments())
        slot = (task.service_id, task.run_slot)
        for peer in self.workers:
            for running in peer.host.assignments():
                is_same = (running.task.service_id, running.task.run_slot) == slot
                # A removed task no longer holds its slot.
                if (
                    is_same
                    and not _run_side_by_side(running, assignment)
                    and not self.checker.is_removed(running.task.id)
                    and self.checker.updates.was_unwanted_before(running.task.id, task.id)
                ):
                    self._report_if_calm(
                        "two processes in one slot", f"{task.name} {running.task.id}"
                    )

    def _report_if_calm(self, what: str, details: str) -> None:
        """Report a problem that is tolerated only when faults are injected."""
        if self.is_calm:
            self.world.problem(f"{what}: {details}")

    def _check_overlap(self, worker: Worker, new: Task) -> None:
        """Check that tasks of one slot do not overlap on a machine.

        Start-first updates and job runs may overlap. Exclusive tasks must not overlap across
        machines either.
        """
        core = worker.view.core if worker.view is not None else None
        for peer in self.workers:
            for running in peer.host.assignments():
                old = running.task
                is_other_run = old.service_id == new.service_id and old.run != new.run
                if is_other_run and running.spec.task.is_exclusive:
                    self.world.problem(
                        f"violation: {new.name} of run {new.run} starts alongside run {old.run}"
                    )
                if old.name != new.name:
                    continue
                machine = core.task(old.id) if core is not None else None
                is_handover = machine is not None and not machine.should_stop
                if core is not None and (newer := core.task(new.id)) is not None:
                    # The whole slot is being removed while the newer task starts.
                    is_handover |= newer.should_stop
                # The start may have been under way when the other task was told to stop.
                is_handover |= not self.checker.updates.was_unwanted_before(old.id, new.id)
                is_lost = old.id in peer.host.list_unlisted()
                is_apart = is_lost or self.checker.are_in_different_instances(old, new)
                is_handover &= is_apart or (old.revision, old.run) != (new.revision, new.run)
                if running.spec.task.is_exclusive or (peer is worker and not is_handover):
                    self.world.problem(
                        f"violation: {new.id} ({new.name}) starts on {worker.name} alongside "
                        f"{old.id} on {peer.name}"
                    )

    def _signaled(self, worker: Worker, assignment: Assignment) -> None:
        """Check that no netproxy still routes to a task that gets its stop signal."""
        core = worker.view.core if worker.view is not None else None
        machine = core.task(assignment.task.id) if core is not None else None
        # A worker that has lost the leader stops its exclusive tasks.
        is_unwanted = machine is not None and machine.should_stop and not machine.stop_reason
        self.checker.signaled(NodeId(worker.name), assignment.task.id, is_unwanted=is_unwanted)
        stopped_by_users, task = self.stopped_by_users, assignment.task
        if (
            is_unwanted
            and task.run
            and stopped_by_users is not None
            and task.id not in stopped_by_users
        ):
            self.world.problem(
                f"violation: managers stop {task.name} of run {task.run} while it is running"
            )
        if machine is None or not is_unwanted or self.checker.is_reverted:
            return  # Its worker stops it immediately, because it is unhealthy or fenced.
        network_states = [peer.network_state() for peer in self.workers if peer.proxy.is_up]
        now, task = self.world.now(), assignment.task
        self._check_requests(worker, machine)
        self.checker.traffic.check(network_states, now)
        if machine.status.state is TaskState.STARTING:
            return  # It is only a backend of last resort, and is not drained.
        # A task that is older than its service's first port or network has no drain.
        has_drain = bool(assignment.spec.ports or task.attachments)
        left = self.checker.traffic.find_departure(task.id) if has_drain else None
        # Right after a reboot, a netproxy only knows its saved endpoints.
        for peer in (peer for peer in self.workers if peer.has_synced):
            routes = self.checker.traffic.routes_to(task, peer.network_state())
            routes += ["its router"] * peer.has_route_to(task)
            details = f"{task.id} on {worker.name}: {peer.name} via {', '.join(routes)}"
            if routes:
                self._report_if_calm("signaled while in use", details)
            if routes and left and peer.connected_since + SETTLED_S < left.at:
                # Whatever else fails, only the worker's deadline may end this drain.
                is_due = now >= left.at + stopping.DRAIN_DEADLINE_S
                if machine._is_drained or not is_due:
                    self.world.problem(f"violation: the drain ended early for {details}")

    def _check_requests(self, worker: Worker, machine: TaskMachine) -> None:
        """Check that a task has no requests in flight when it gets its stop signal."""
        assignment, has_served = machine.assignment, machine.status.state is TaskState.RUNNING
        # An unhealthy task that is waiting for its turn to be killed is not drained.
        has_served &= machine.status.is_healthy
        has_clients = has_served and bool(assignment.spec.ports or assignment.task.attachments)
        if has_clients and worker.requests.are_cut(assignment.task, assignment.spec):
            self._report_if_calm(
                "signaled with requests in flight", f"{assignment.task.id} on {worker.name}"
            )


def _run_side_by_side(old: Assignment, new: Assignment) -> bool:
    """Return whether two tasks are of different revisions in a canary or blue-green release."""
    has_canary = old.spec.canary.is_enabled or new.spec.canary.is_enabled
    return has_canary and old.task.revision != new.task.revision


async def run_operator(cluster: SimCluster, until: float, machine: str = "operator") -> Operator:
    """Start an operator on a dedicated machine."""
    workers = [worker.name for worker in cluster.workers]
    operator = Operator(
        cluster.world, cluster.control_addresses, workers, cluster.checker.stack_rollbacks
    )
    operator.storage.is_used = cluster.has_storage
    env = cluster.world.node(machine).boot()

    async def run() -> None:
        try:
            await operator.run(env, until)
        except ClientError as error:
            cluster.world.problem(f"violation: a valid request has failed: {error}")

    env.spawn("operator", run())
    return operator


def make_nemesis(cluster: SimCluster) -> Nemesis:
    """Return a nemesis with all fault types, including task and data plane faults."""
    world, rng = cluster.world, cluster.world.rng("trouble")

    def tasks() -> None:
        host = rng.choice(cluster.workers).host
        host.turn_bad(
            TaskBehavior(
                prepare_error=rng.choice((0.0, 0.3)),
                start_error=rng.choice((0.0, 0.3)),
                hang=rng.choice((0.0, 0.2)),
                mean_call_s=(call_s := rng.choice((0.02, 0.5))),
                listen_s=6 * call_s,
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
            nemesis.disrupt_leader(world.nodes[leader.config.node_id], rng)

    # Managers are few and their faults matter most, so weight them higher.
    victims = cluster.processes + cluster.processes[: len(cluster.control_addresses)] * 3
    extra = {"tasks": tasks, "planes": planes, "leaders": leaders}
    nemesis = Nemesis(world, victims, extra=extra)
    return nemesis


def lose_most_workers(cluster: SimCluster, nemesis: Nemesis) -> None:
    """Cut off or power off most workers for 8 to 40 s, up to three seconds apart."""
    rng = cluster.world.rng("mass loss")
    lost = rng.sample(cluster.workers, rng.randint(3, len(cluster.workers)))
    is_power_lost = rng.random() < 0.3
    nemesis.note("mass_loss", " ".join(worker.name for worker in lost))

    def lose(worker: Worker) -> None:
        cluster.cut_off_from_managers(worker)
        for process in (worker.agent, worker.proxy) if is_power_lost else ():
            process.crash(is_power_lost=True)

    def restore() -> None:
        cluster.world.network.heal_all()
        for worker in lost:
            worker.agent.boot()
            worker.proxy.boot()

    for worker in lost:
        nemesis.later(rng.uniform(0.0, 3.0), partial(lose, worker))
    nemesis.later(rng.uniform(8.0, 40.0), restore)


def calm_workers(cluster: SimCluster) -> None:
    """End the faults of tasks, engines and data planes."""
    for worker in cluster.workers:
        worker.host.behavior = TaskBehavior()
        worker.host.daemon.resume()
        calm_plane(worker.plane_behavior)


def calm_plane(behavior: PlaneBehavior) -> None:
    """Remove a data plane's injected delays and errors."""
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
