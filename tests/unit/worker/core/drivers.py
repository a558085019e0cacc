"""Drivers for the task state machine, with a method for each event."""

from __future__ import annotations

from itertools import pairwise

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import HealthCheck
from skep.worker.core.events import (
    Call,
    CallDue,
    CallFailed,
    CallSucceeded,
    LogTransition,
    PrepareProgressed,
    StartCall,
    TaskEffect,
)
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingTask, Exit, PortState, PortWatch, Started
from tests.unit.worker.fakes import HEALTH, assignment
from tests.unit.worker.play import at

T1 = TaskId("t1")
S = TaskState
READY = HealthCheck(test=("CMD", "ready"), interval_ns=2 * SECOND_NS, retries=2)
LEADER = HealthCheck(test=("CMD", "leader"), interval_ns=SECOND_NS, retries=1)
OPTIONAL = ListenPolicy(ports=(80,), wait_ns=30 * SECOND_NS)


class Driver:
    """A wrapper around a task state machine with one method per event."""

    def __init__(
        self, assigned: Assignment, state: TaskState = S.ASSIGNED, *, counter: int = 0
    ) -> None:
        self.machine = TaskMachine(assigned, TaskStatus(state=state, counter=counter))

    @property
    def status(self) -> TaskStatus:
        return self.machine.status

    def begin(self, now: float = 0.0, existing: ExistingTask | None = None) -> list[TaskEffect]:
        return self._checked(self.machine.start(at(now), existing))

    def done(self, call: Call, now: float = 0.0) -> list[TaskEffect]:
        return self._checked(self.machine.step(at(now), CallSucceeded(T1, call)))

    def failed(
        self, call: Call, error: str, now: float = 0.0, *, is_retryable: bool = False
    ) -> list[TaskEffect]:
        return self._checked(self.machine.step(at(now), CallFailed(T1, call, error, is_retryable)))

    def reported(self, call: Call, message: str, now: float = 0.0) -> list[TaskEffect]:
        return self._checked(self.machine.step(at(now), PrepareProgressed(T1, message)))

    def started(self, now: float = 0.0, pid: int = 101) -> list[TaskEffect]:
        event = CallSucceeded(T1, Call.START, Started(pid=pid, started_at_ns=at(now).wall_ns))
        return self._checked(self.machine.step(at(now), event))

    def ended(self, code: int, now: float = 0.0, reason: str = "") -> list[TaskEffect]:
        exit_ = Exit(exit_code=code, finished_at_ns=0, reason=reason)
        return self._checked(self.machine.step(at(now), CallSucceeded(T1, Call.WAIT, exit_)))

    def record_result(self, failure: str | None, now: float = 0.0) -> list[TaskEffect]:
        return self._checked(self.machine.step(at(now), CallSucceeded(T1, Call.PROBE, failure)))

    def due(self, call: Call, now: float) -> list[TaskEffect]:
        return self._checked(self.machine.step(at(now), CallDue(T1, call, now)))

    def want(self, desired: DesiredState, now: float = 0.0) -> list[TaskEffect]:
        return self._checked(self.machine.set_desired(at(now), desired))

    def drain(self, now: float = 0.0) -> list[TaskEffect]:
        return self._checked(self.machine.drain(at(now)))

    def drop(self, now: float = 0.0) -> list[TaskEffect]:
        return self._checked(self.machine.drop(at(now)))

    def acknowledge(self, now: float = 0.0) -> list[TaskEffect]:
        return self._checked(self.machine.acknowledge(at(now)))

    def call(self, call: Call) -> StartCall:
        assigned = self.machine.assignment
        return StartCall(
            call, assigned, assigned.spec.task.run.health if call is Call.PROBE else None
        )

    def _checked(self, effects: list[TaskEffect]) -> list[TaskEffect]:
        self.machine.check_invariants()
        return effects


def transitions(reason: str, *states: TaskState) -> list[TaskEffect]:
    return [LogTransition(T1, old, new, reason) for old, new in pairwise(states)]


def running_task(*, health: HealthCheck | None = None, is_published: bool = False) -> Driver:
    task = Driver(assignment(health=health, is_published=is_published))
    task.begin()
    task.done(Call.PREPARE)
    task.started()
    if health is not None:
        task.due(Call.PROBE, 1.0)
        task.record_result(None, 1.0)
    assert task.status.state is S.RUNNING
    return task


class Member(Driver):
    """A started task with a readiness check and a leader check."""

    def __init__(self, health: HealthCheck | None = None, *, job_run: int = 0) -> None:
        assigned = assignment(health=health, is_published=True)
        spec = assigned.spec
        run = replace(spec.task.run, ready=READY, leader=LEADER)
        spec = replace(spec, task=replace(spec.task, run=run))
        super().__init__(replace(assigned, spec=spec, task=replace(assigned.task, run=job_run)))
        self.now = 0.0
        self.begin()
        self.done(Call.PREPARE)
        assert not self.status.is_ready
        self.started()

    def check(self, call: Call, output: str | None) -> list[TaskEffect]:
        """Run the next scheduled check, and return the effects of its result."""
        self.now = max(self.now, self.machine._calls.due[call])
        check = {Call.PROBE: HEALTH, Call.READY_PROBE: READY, Call.LEADER_PROBE: LEADER}[call]
        assert self.due(call, self.now) == [StartCall(call, self.machine.assignment, check)]
        return self._checked(self.machine.step(at(self.now), CallSucceeded(T1, call, output)))

    def restart_agent(self, now: float) -> list[TaskEffect]:
        self.machine = type(self.machine)(self.machine.assignment, self.status)
        self.now = now
        started = Started(pid=101, started_at_ns=at(0.0).wall_ns)
        return self.begin(now, ExistingTask(task_id=T1, engine="process", started=started))


def find_watch(effects: list[TaskEffect]) -> PortWatch | None:
    return next(
        (item.watch for item in effects if isinstance(item, StartCall) and item.watch), None
    )


class Server(Driver):
    """A task that was started at time 0."""

    def __init__(self, policy: ListenPolicy) -> None:
        super().__init__(replace(assignment(is_published=True), listen=policy))
        self.begin()
        self.done(Call.PREPARE)
        self.watch = find_watch(self.started())

    def observe(self, now: float, *, listens: bool, port: int = 80, other: str = "") -> None:
        unreachable = ((port, other),) if other else ()
        self._respond(
            now, PortState(ports=(port,), open_ports=(port,) * listens, unreachable=unreachable)
        )

    def find(self, now: float, *open_ports: int) -> Listening:
        """Respond to the current watch, and return the new state."""
        assert self.watch is not None
        self._respond(now, PortState(ports=self.watch.ports, open_ports=open_ports))
        return self.status.listening

    def _respond(self, now: float, state: PortState) -> None:
        effects = self.machine.step(at(now), CallSucceeded(T1, Call.WATCH_PORTS, state))
        self.watch = find_watch(self._checked(effects))

    def restart_agent(self, now: float) -> None:
        self.machine = TaskMachine(self.machine.assignment, self.status)
        started = Started(pid=101, started_at_ns=at(0.0).wall_ns)
        existing = ExistingTask(task_id=T1, engine="process", started=started)
        self.watch = find_watch(self.begin(now, existing))

    def reassign(self, now: float, policy: ListenPolicy | None) -> None:
        latest = replace(self.machine.assignment, listen=policy)
        self.watch = find_watch(self._checked(self.machine.assign(at(now), latest)))

    def summarize(self) -> tuple[Listening, bool]:
        return self.status.listening, self.status.is_available
