"""Workers whose tasks do what their commands say, in virtual time.

The life of each task is the real one of `skep.worker.core`; only its engine is played here.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from skep.domain.base import SECOND_NS, NodeId, TaskId
from skep.domain.messages.session import Assignment, TaskReport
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

# What an image runs if nothing else is said.
DEFAULT = ("serve",)
PID = 100


def words_of(run: RunSpec) -> tuple[str, ...]:
    """The program of a task."""
    return (*run.command, *run.args) or DEFAULT


@dataclass
class _Running:
    """A task on its node. `program` is None before its start and after its end."""

    machine: TaskMachine
    files: Files
    program: Program | None = None
    hook: Program | None = None
    is_stopping: bool = False
    reported: int = 0


class Engines:
    """The engines of all nodes. `events` are starts, good health and ends of tasks, in order:
    "db.1 starts", "db.1 is healthy", "job.0 ends 3". `hooks` are those that have begun, such as
    "app.1 post_start sleep 1"."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.events: list[str] = []
        self.hooks: list[str] = []
        self.shared: dict[str, set[str]] = {}
        self.tasks: dict[TaskId, _Running] = {}

    # ------------------------------------------------------------------------------------- time

    def advance(self, seconds: float) -> None:
        """Let time pass from one event to the next."""
        clock = self.stage.clock
        until = clock.at + seconds
        self.settle()
        while clock.at < until:
            due = [timer.at for timer in clock.timers if not timer.is_cancelled]
            clock.advance(max(0.0, min([until, *due]) - clock.at))
            self.settle()

    def settle(self) -> None:
        """Let leader and workers do what can be done at once."""
        is_news = True
        while is_news:
            self.stage.settle()
            is_news = self._assign()
            is_news |= self._report()

    def set_lost_nodes(self, node: str) -> None:
        """A machine dies with its tasks, and the leader has noticed."""
        for task_id, running in tuple(self.tasks.items()):
            if running.machine.assignment.task.node_id == node:
                running.program = None
                del self.tasks[task_id]
        self.stage.set_lost_nodes(node)

    def execute(self, service: str, words: tuple[str, ...]) -> None:
        """Run a program in the tasks of a service."""
        for each in tuple(self.tasks.values()):
            if each.program is not None and each.machine.assignment.task.service_name == service:
                self._ended(programs.run(words, each.files))

    # -------------------------------------------------------------------------------- the agent

    def _assign(self) -> bool:
        """Give workers their tasks, and their newest desired states."""
        rows = {row.id: row for row in self.stage.store.tables.all(Task)}
        is_news = False
        for task_id in self.tasks.keys() - rows.keys():
            self.tasks.pop(task_id).program = None
        for task in rows.values():
            if task.node_id is None or not self.stage.can_report(task.node_id):
                continue
            running = self.tasks.get(task.id)
            if running is None and not task.is_terminal:
                self._add_task(task)
                is_news = True
            elif running is not None and running.machine.desired is not task.desired_state:
                machine = running.machine
                self._apply_plan(running, machine.set_desired(self._at(), task.desired_state))
                if task.desired_state in (DesiredState.SHUTDOWN, DesiredState.REMOVE):
                    self._apply_plan(running, machine.drain(self._at()))
                is_news = True
        return is_news

    def _add_task(self, task: Task) -> None:
        row = self.stage.store.tables.get(Revision, revision_id(task.service_id, task.revision))
        assert row is not None, task
        assignment = Assignment(task=task, spec=row.spec)
        mounts = row.spec.task.run.mounts
        shared = {each.target: self.shared.setdefault(each.source, set()) for each in mounts}
        machine = TaskMachine(assignment, task.status, partial(self._blocker, task.node_id))
        running = self.tasks[task.id] = _Running(machine, Files(shared))
        self._apply_plan(running, machine.start(self._at(), None))

    def _blocker(self, node: NodeId | None, new: TaskMachine) -> str:
        machines = (each.machine for each in self.tasks.values())
        here = [each for each in machines if each.assignment.task.node_id == node]
        return start_blocker(new, here, (), has_leader=True)

    def _report(self) -> bool:
        is_news = False
        for task_id, running in tuple(self.tasks.items()):
            status, node = running.machine.status, running.machine.assignment.task.node_id
            assert node is not None, running
            if status.counter > running.reported and self.stage.can_report(node):
                running.reported = status.counter
                self.stage.workers[node].statuses[task_id] = status
                is_news |= self.stage.send(node, TaskReport(task_id=task_id, status=status))
        return is_news

    # ------------------------------------------------------------------------------- the engine

    def _at(self) -> EventTime:
        return EventTime(self.stage.clock.now(), self.stage.clock.wall())

    def _apply_plan(self, running: _Running, effects: list[TaskEffect]) -> None:
        for effect in effects:
            match effect:
                case ScheduleCall(call, task_id, due):
                    come_due = partial(self._handle_due, running, CallDue(task_id, call, due))
                    self.stage.clock.call_at(due, come_due)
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
                self._say(running, "starts")
                running.program = programs.run(words_of(run), running.files)
                self._done(running, Call.START, Started(pid=PID, started_at_ns=at.wall_ns))
                self._go_on(running, running.program)
            case Call.WAIT:
                pass
            case Call.PROBE:
                assert effect.health is not None, effect
                is_sick = self._ended(programs.run(effect.health.test[1:], running.files))
                was_sick = running.machine.status.state.value == "starting"
                self._done(running, Call.PROBE, "exit code 1" if is_sick else None)
                if was_sick and not is_sick:
                    self._say(running, "is healthy")
            case Call.STOP if running.program is not None:
                program, grace_s = running.program, run.stop_grace_ns / SECOND_NS
                running.is_stopping = True
                late_s = programs.stop_s(words_of(run), grace_s)
                self._say(running, "gets its stop signal")
                kill = partial(self._end, running, program, 143)
                self.stage.clock.call_at(self.stage.clock.now() + late_s, kill)
            case call:
                self._done(running, call, None)

    def _run_hooks(self, running: _Running, call: Call, hooks: Sequence[Hook]) -> None:
        """Run hooks one after the other, until one fails."""
        if not hooks:
            running.hook = None
            self._done(running, call, None)
            return
        hook, *others = hooks
        name = running.machine.assignment.task.name
        self.hooks.append(f"{name} {KEYS[call]} {shlex.join(hook.command)}")
        program = running.hook = programs.run(hook.command, running.files)

        def go_on() -> None:
            if running.hook is not program:
                return
            try:
                self.stage.clock.call_at(self.stage.clock.now() + next(program), go_on)
            except StopIteration as ended:
                if not ended.value:
                    self._run_hooks(running, call, others)
                    return
                why = f"{KEYS[call]} failed: exit code {ended.value}"
                task_id = running.machine.assignment.task.id
                failed = CallFailed(task_id, call, why, is_retryable=False)
                self._apply_plan(running, running.machine.step(self._at(), failed))

        go_on()

    def _ended(self, program: Program) -> int:
        """The exit code of a program that ends at once."""
        try:
            next(program)
        except StopIteration as ended:
            return int(ended.value)
        raise AssertionError("it goes on")

    def _go_on(self, running: _Running, program: Program) -> None:
        """Run a program until it sleeps or ends."""
        if running.program is not program:
            return
        try:
            pause_s = next(program)
        except StopIteration as ended:
            self._end(running, program, ended.value)
            return
        if pause_s < math.inf:
            later = partial(self._go_on, running, program)
            self.stage.clock.call_at(self.stage.clock.now() + pause_s, later)

    def _end(self, running: _Running, program: Program, exit_code: int) -> None:
        if running.program is not program:
            return
        running.program = None
        self._say(running, f"ends {exit_code}")
        end = Exit(exit_code=exit_code, finished_at_ns=self._at().wall_ns)
        self._done(running, Call.WAIT, end)
        if running.is_stopping:
            self._done(running, Call.STOP, None)

    def _say(self, running: _Running, what: str) -> None:
        self.events.append(f"{running.machine.assignment.task.name} {what}")
