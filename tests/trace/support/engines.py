"""Simulated workers that interpret their tasks' commands in virtual time.

The task state machine is the real one from `skep.worker.core`. Only the engine is simulated.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from skep.domain.base import SECOND_NS, NodeId, TaskId
from skep.domain.messages.session import Assignment, TaskReport
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Revision, Task, revision_id
from skep.domain.rows.states import DesiredState
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec
from skep.worker.core.events import (
    Call,
    CallDue,
    CallFailed,
    CallSucceeded,
    EventTime,
    ScheduleCall,
    StartCall,
    TaskEffect,
)
from skep.worker.core.hooks import KEYS, hooks_at
from skep.worker.core.start_blockers import start_blocker
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import Exit, Started
from tests.trace.support import programs
from tests.trace.support.programs import Files, Program
from tests.trace.support.stage import Stage

# The command that an image runs by default.
DEFAULT = ("serve",)
PID = 100


def command_of(run: RunSpec) -> tuple[str, ...]:
    """Return a task's command line."""
    return (*run.command, *run.args) or DEFAULT


@dataclass
class _Running:
    """A task on its node. `program` is None before it starts and after it exits."""

    machine: TaskMachine
    files: Files
    program: Program | None = None
    hook: Program | None = None
    is_stopping: bool = False
    reported: int = 0


class Engines:
    """The engines of all nodes.

    `events` records task starts, passed health checks and exits in order, such as "db.1 starts",
    "db.1 is healthy" and "job.0 ends 3". `hooks` records the hooks that have started, such as
    "app.1 post_start sleep 1".
    """

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.events: list[str] = []
        self.hooks: list[str] = []
        self.shared: dict[str, set[str]] = {}
        self.tasks: dict[TaskId, _Running] = {}

    # Time

    def advance(self, seconds: float) -> None:
        """Advance the clock, settling after each timer."""
        clock = self.stage.clock
        until = clock.at + seconds
        self.settle()
        while clock.at < until:
            due = [timer.at for timer in clock.timers if not timer.is_cancelled]
            clock.advance(max(0.0, min([until, *due]) - clock.at))
            self.settle()

    def settle(self) -> None:
        """Run the leader and the workers until nothing changes, without advancing the clock."""
        changed = True
        while changed:
            self.stage.settle()
            changed = self._assign()
            changed |= self._report()

    def kill_node(self, node: str) -> None:
        """Kill a node with its tasks, and mark it as down."""
        for task_id, running in tuple(self.tasks.items()):
            if running.machine.assignment.task.node_id == node:
                running.program = None
                del self.tasks[task_id]
        self.stage.kill_node(node)

    def execute(self, service: str, words: tuple[str, ...]) -> None:
        """Run a command in each task of a service."""
        for running in tuple(self.tasks.values()):
            if (
                running.program is not None
                and running.machine.assignment.task.service_name == service
            ):
                self._exit_code(programs.run(words, running.files))

    # Agent

    def _assign(self) -> bool:
        """Deliver assignments and desired states to workers, and return whether any changed."""
        rows = {row.id: row for row in self.stage.store.tables.all(Task)}
        changed = False
        for task_id in self.tasks.keys() - rows.keys():
            self.tasks.pop(task_id).program = None
        for task in rows.values():
            if task.node_id is None or not self.stage.can_report(task.node_id):
                continue
            running = self.tasks.get(task.id)
            if running is None and not task.is_terminal:
                self._add_task(task)
                changed = True
            elif running is not None and running.machine.desired is not task.desired_state:
                machine = running.machine
                self._apply_plan(running, machine.set_desired(self._at(), task.desired_state))
                if task.desired_state in (DesiredState.SHUTDOWN, DesiredState.REMOVE):
                    self._apply_plan(running, machine.drain(self._at()))
                changed = True
        return changed

    def _add_task(self, task: Task) -> None:
        row = self.stage.store.tables.get(Revision, revision_id(task.service_id, task.revision))
        assert row is not None, task
        assignment = Assignment(task=task, spec=row.spec, principal=CLUSTER_PRINCIPAL)
        mounts = row.spec.task.run.mounts
        shared = {mount.target: self.shared.setdefault(mount.source, set()) for mount in mounts}
        machine = TaskMachine(assignment, task.status, partial(self._blocker, task.node_id))
        running = self.tasks[task.id] = _Running(machine, Files(shared))
        self._apply_plan(running, machine.start(self._at(), None))

    def _blocker(self, node: NodeId | None, new: TaskMachine) -> str:
        machines = (item.machine for item in self.tasks.values())
        on_node = [item for item in machines if item.assignment.task.node_id == node]
        return start_blocker(new, on_node, (), has_leader=True)

    def _report(self) -> bool:
        changed = False
        for task_id, running in tuple(self.tasks.items()):
            status, node = running.machine.status, running.machine.assignment.task.node_id
            assert node is not None, running
            if status.counter > running.reported and self.stage.can_report(node):
                running.reported = status.counter
                self.stage.workers[node].statuses[task_id] = status
                changed |= self.stage.send(node, TaskReport(task_id=task_id, status=status))
        return changed

    # Engine

    def _at(self) -> EventTime:
        return EventTime(self.stage.clock.now(), self.stage.clock.wall())

    def _apply_plan(self, running: _Running, effects: list[TaskEffect]) -> None:
        for effect in effects:
            match effect:
                case ScheduleCall(call, task_id, due):
                    on_due = partial(self._handle_due, running, CallDue(task_id, call, due))
                    self.stage.clock.call_at(due, on_due)
                case StartCall(call):
                    self._call(running, effect)

    def _handle_due(self, running: _Running, due: CallDue) -> None:
        if running.machine.assignment.task.id in self.tasks:
            self._apply_plan(running, running.machine.step(self._at(), due))

    def _done(self, running: _Running, call: Call, result: Started | Exit | str | None) -> None:
        done = CallSucceeded(running.machine.assignment.task.id, call, result)
        self._apply_plan(running, running.machine.step(self._at(), done))

    def _call(self, running: _Running, effect: StartCall) -> None:
        run, at = running.machine.assignment.spec.task.run, self._at()
        running.hook = running.hook if effect.call in (Call.WAIT, Call.PROBE) else None
        match effect.call:
            case call if call in KEYS:
                self._run_hooks(running, call, hooks_at(call, effect.assignment))
            case Call.START:
                self._record(running, "starts")
                running.program = programs.run(command_of(run), running.files)
                self._done(running, Call.START, Started(pid=PID, started_at_ns=at.wall_ns))
                self._resume(running, running.program)
            case Call.WAIT:
                pass
            case Call.PROBE:
                assert effect.health is not None, effect
                is_unhealthy = self._exit_code(programs.run(effect.health.test[1:], running.files))
                was_starting = running.machine.status.state.value == "starting"
                self._done(running, Call.PROBE, "exit code 1" if is_unhealthy else None)
                if was_starting and not is_unhealthy:
                    self._record(running, "is healthy")
            case Call.STOP if running.program is not None:
                program, grace_s = running.program, run.stop_grace_ns / SECOND_NS
                running.is_stopping = True
                delay_s = programs.stop_s(command_of(run), grace_s)
                self._record(running, "gets its stop signal")
                kill = partial(self._end, running, program, 143)
                self.stage.clock.call_at(self.stage.clock.now() + delay_s, kill)
            case call:
                self._done(running, call, None)

    def _run_hooks(self, running: _Running, call: Call, hooks: Sequence[Hook]) -> None:
        """Run hooks in order until one fails."""
        if not hooks:
            running.hook = None
            self._done(running, call, None)
            return
        hook, *remaining = hooks
        name = running.machine.assignment.task.name
        self.hooks.append(f"{name} {KEYS[call]} {shlex.join(hook.command)}")
        program = running.hook = programs.run(hook.command, running.files)

        def resume() -> None:
            if running.hook is not program:
                return
            try:
                self.stage.clock.call_at(self.stage.clock.now() + next(program), resume)
            except StopIteration as stop:
                if not stop.value:
                    self._run_hooks(running, call, remaining)
                    return
                error = f"{KEYS[call]} failed: exit code {stop.value}"
                task_id = running.machine.assignment.task.id
                failed = CallFailed(task_id, call, error, is_retryable=False)
                self._apply_plan(running, running.machine.step(self._at(), failed))

        resume()

    def _exit_code(self, program: Program) -> int:
        """Return the exit code of a program that exits without sleeping."""
        try:
            next(program)
        except StopIteration as stop:
            return int(stop.value)
        raise AssertionError("the program did not exit immediately")

    def _resume(self, running: _Running, program: Program) -> None:
        """Run a program until it sleeps or exits."""
        if running.program is not program:
            return
        try:
            pause_s = next(program)
        except StopIteration as stop:
            self._end(running, program, stop.value)
            return
        if pause_s < math.inf:
            resume = partial(self._resume, running, program)
            self.stage.clock.call_at(self.stage.clock.now() + pause_s, resume)

    def _end(self, running: _Running, program: Program, exit_code: int) -> None:
        if running.program is not program:
            return
        running.program = None
        self._record(running, f"ends {exit_code}")
        end = Exit(exit_code=exit_code, finished_at_ns=self._at().wall_ns)
        self._done(running, Call.WAIT, end)
        if running.is_stopping:
            self._done(running, Call.STOP, None)

    def _record(self, running: _Running, event: str) -> None:
        self.events.append(f"{running.machine.assignment.task.name} {event}")
