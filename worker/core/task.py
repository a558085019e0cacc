"""The lifecycle of one task on a worker.

The state machine is level-triggered. After every event, `_advance` inspects the task's state, its
desired state and the calls in progress, and takes the next step. Each step is validated against the
table of legal transitions. A task is started only once: if its engine loses it, it fails.

Every stop begins in `_request_stop`, and has the same steps: wait (for connections to drain, or for
an unhealthy task's turn), stop the dependents, run the `pre_stop` hooks, and send the signal.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace as replaced
from functools import partial

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.session import ORPHANED, Assignment
from skep.domain.rows.listening import Listening
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import (
    TERMINAL,
    DesiredState,
    IllegalTransition,
    TaskState,
    Writer,
    check_transition,
    desired_order,
    order,
)
from skep.domain.spec.stopping import StopPolicy
from skep.domain.tasktext import Text, join_text
from skep.worker.core import addresses, listening, stopping
from skep.worker.core.calls import CHECK_CALLS, Calls
from skep.worker.core.checks import TaskChecks
from skep.worker.core.events import (
    Call,
    CallBlocked,
    CallDue,
    CallFailed,
    CallSucceeded,
    DrainProgressed,
    EventTime,
    ForgetTask,
    LogTransition,
    PrepareProgressed,
    ScheduleCall,
    StartCall,
    TaskEffect,
    TaskEvent,
)
from skep.worker.core.final_status import (
    NEVER_STARTED,
    NOT_STARTED,
    FinalStatus,
    Stop,
    StopCause,
    blame_owner,
    final_status,
    needs_exit_code,
)
from skep.worker.core.health import FIRST_CHECK_DELAY_S, check_of, kill_delay_s
from skep.worker.core.hooks import PRE_STOP_TIMEOUT_MESSAGE, hooks_at, limit_s
from skep.worker.core.membership import Membership
from skep.worker.core.memory import with_kills
from skep.worker.core.stop_check import StopCheck
from skep.worker.engine.core.causes import classify_health_failure
from skep.worker.engine.protocol import ExistingTask, Exit, Healthy, PortState, Prepared, Started

_STOP_CAUSE_BY_CALL = {
    Call.PREPARE: StopCause.UNPREPARED,
    Call.PRE_START: StopCause.HOOK,
    Call.START: StopCause.BROKEN,
    Call.POST_START: StopCause.HOOK,
}
# The calls that delay the stop signal, and the timeout of each.
_TIMEOUTS_S: Mapping[Call, Callable[[Assignment], float]] = {
    Call.DRAIN: stopping.drain_s,
    Call.PRE_STOP: partial(limit_s, Call.PRE_STOP),
}
HISTORY_LIMIT = 40
# How often to recheck a task that is blocked from starting.
BLOCKER_POLL_PERIOD_S = 0.2
# How often to inspect the storage of a task that is waiting for it.
STORAGE_POLL_PERIOD_S = 2.0
# How often to ask for the exit code of a task that exited while its engine was unavailable.
EXIT_POLL_PERIOD_S = 1.0


class TaskMachine:
    """The state machine of one task. Call `start` once, then `step` for each event.

    `blocker` returns the reason why the task cannot start yet, or "". `stop_reason` is set if the
    task was fenced while it was still desired.
    """

    def __init__(
        self,
        assignment: Assignment,
        status: TaskStatus,
        blocker: Callable[[TaskMachine], str] = lambda _: "",
    ) -> None:
        self.assignment = assignment
        self.status = status
        self.is_dropped = False
        """Whether the leader no longer assigns the task."""
        self._is_recorded_as_ended = False
        self.is_released = False
        """Whether the leader has requested shutdown. The set of retained volumes is final from then
        on.
        """
        self.is_forgotten = False
        """Whether the engine has removed the task, so that the agent can forget it too."""
        self.history: deque[str] = deque(maxlen=HISTORY_LIMIT)
        self.stop_reason = ""
        self.group = Membership()
        self._blocker = blocker
        self._is_existing = False
        self._is_acknowledged = False
        self._is_drained = False
        self._busy_connections = 0
        self._has_new_addresses = False
        self._stop: Stop | None = None
        self._unhealthy_at: float | None = None
        """When the task became unhealthy, for as long as it awaits its kill."""
        self._signaled_at: float | None = None
        self._signaled_policy: StopPolicy | None = None
        self._exit: Exit | None = None
        self._program: Started | None = None
        self._listen_since: float | None = None
        """For a started task without a check, the time from which it could have listened."""
        self._hooks_done: set[Call] = set()
        self._warning: Text = ""
        self._checks = TaskChecks()
        self._stop_check = StopCheck()
        self._calls = Calls()
        self._effects: list[TaskEffect] = []

    @property
    def desired(self) -> DesiredState:
        """The desired state, which is REMOVE once the task is dropped."""
        return self.assignment.task.desired_state

    @property
    def is_finished(self) -> bool:
        """Whether the task has reached a terminal state."""
        return self.status.state in TERMINAL

    @property
    def is_awaited(self) -> bool:
        """Whether the managers wait for the task's exit. They give up the tasks of a lost node."""
        return not (self.is_dropped or self._is_recorded_as_ended)

    @property
    def may_run(self) -> bool:
        """Whether the task may have a process."""
        return not self.is_finished and order(self.status.state) >= order(TaskState.STARTING)

    @property
    def has_exited(self) -> bool:
        """Whether the task is finished, or only its exit code is outstanding."""
        return self.is_finished or self._exit is not None

    @property
    def is_stopping(self) -> bool:
        """Whether the task is being stopped for any reason."""
        return self._stop is not None

    @property
    def can_be_joined(self) -> bool:
        """Whether the task runs and has become healthy, so that its dependents may start."""
        is_leaving = self.is_stopping or self.has_exited or self.status.is_unlisted
        return self._checks.has_passed_health and not is_leaving

    @property
    def should_stop(self) -> bool:
        """Whether the desired state is SHUTDOWN or later."""
        return desired_order(self.desired) >= desired_order(DesiredState.SHUTDOWN)

    def start(self, at: EventTime, existing: ExistingTask | None) -> list[TaskEffect]:
        """Start managing a new task, or an existing task after an agent restart."""
        self._trace(at, f"added existing={existing.state.value if existing else None}")
        self._is_existing = existing is not None
        self._has_new_addresses = self._is_existing and addresses.may_have_changed(self.assignment)
        self.group.is_joined = existing is not None and bool(existing.owner_task_ids)
        if existing is not None and existing.volumes:
            self._update_status(volumes=existing.volumes)
        if self.is_finished:
            # A task that never started may still be connected to networks.
            if existing is not None and existing.exit is None:
                self._continue_stop(at)
        elif existing is not None and existing.started is not None:
            self._adopt(at, existing, existing.started)
        else:
            self._resume(at, is_prepared=existing is not None)
        self._receive_stop_check(at, self.assignment)
        return self._flush(at)

    def step(self, at: EventTime, event: TaskEvent) -> list[TaskEffect]:
        """Handle one event."""
        match event:
            # If a task's connections cannot be checked, stop it without draining.
            case CallFailed(_, Call.DRAIN as call):
                self._succeeded(at, call)
            case CallFailed(_, Call.PRE_STOP as call, reason):
                self._warning = reason
                self._succeeded(at, call)
            case CallFailed():
                self._failed(at, event)
            case CallBlocked(_, call, reason):
                self._blocked(at, call, reason)
            case PrepareProgressed() | DrainProgressed():
                self._progressed(event)
            case CallDue(_, call, due):
                self._handle_due(at, call, due)
            case CallSucceeded(_, Call.START, Started() as started):
                self._calls.record_success(Call.START)
                self._started(at, started)
            case CallSucceeded(_, Call.WAIT, Exit() as exit_):
                self._calls.record_success(Call.WAIT)
                self._exit = exit_
                if not self.is_finished and Call.STOP not in self._calls.busy:
                    self._handle_exit(at, exit_)
            case CallSucceeded(_, call, result) if call in CHECK_CALLS:
                self._calls.record_success(call)
                assert not isinstance(result, Prepared | Started | Exit | PortState), call
                self._probed(at, call, result)
            case CallSucceeded(_, call, result):
                self._succeeded(at, call, result)
        return self._flush(at)

    def assign(self, at: EventTime, assignment: Assignment) -> list[TaskEffect]:
        """Update the task's desired state, volumes, expected copies, addresses and policies.

        The changes also apply to a shutdown in progress. The rest of an assignment is immutable.
        """
        self.assignment = stopping.with_volumes_of(self.assignment, assignment)
        previous, self.assignment = self.assignment, _merge_copies(self.assignment, assignment)
        if self.assignment is not previous and self.status.reason is TaskReason.BLOCKED:
            for call in [call for call in _STOP_CAUSE_BY_CALL if call in self._calls.due]:
                self._schedule(at, call, 0.0)
        self._has_new_addresses |= addresses.differ(self.assignment, assignment)
        self.assignment = addresses.with_addresses_of(self.assignment, assignment)
        self.is_released = not assignment.task.is_wanted
        self._is_recorded_as_ended = assignment.task.is_terminal
        updated = stopping.with_policy_of(self.assignment, assignment)
        if updated != self.assignment:
            previous, self.assignment = self.assignment, updated
            if Call.STOP in self._calls.busy:
                self._continue_stop(at)
            for call, timeout_s in _TIMEOUTS_S.items():
                if Call.STOP in self._calls.due and call in {*self._calls.busy, *self._calls.due}:
                    extension_s = timeout_s(updated) - timeout_s(previous)
                    self._schedule(at, Call.STOP, self._calls.due[Call.STOP] + extension_s - at.now)
        if assignment.listen != self.assignment.listen and assignment.task.revision != ORPHANED:
            self._set_listen_policy(at, assignment)
        if assignment.task.kill_delay_ns is not None:
            self._schedule_kill(at, assignment.task)
        self._receive_stop_check(at, assignment)
        return self.set_desired(at, assignment.task.desired_state)

    def set_desired(self, at: EventTime, desired: DesiredState) -> list[TaskEffect]:
        """Set the desired state, which never moves backward."""
        if desired_order(desired) > desired_order(self.desired):
            self._trace(at, f"desired={desired.value}")
            task = replace(self.assignment.task, desired_state=desired)
            self.assignment = replace(self.assignment, task=task)
        return self._flush(at)

    def drop(self, at: EventTime) -> list[TaskEffect]:
        """Stop and remove a task that is no longer assigned."""
        self.is_dropped = True
        return self.set_desired(at, DesiredState.REMOVE)

    def drain(self, at: EventTime) -> list[TaskEffect]:
        """Record that the task has been removed from all load balancers.

        The task is stopped after a short wait for in-flight requests.
        """
        if not self._is_drained and Call.DRAIN in self._calls.due:
            self._schedule(at, Call.DRAIN, stopping.DRAIN_WINDOW_S)
        self._is_drained = True
        return self._flush(at)

    def stop(self, at: EventTime, stop: Stop, budget_ns: int | None = None) -> list[TaskEffect]:
        """Stop the task whatever its desired state; see `_request_stop`."""
        self._request_stop(at, stop, budget_ns)
        return self._flush(at)

    def fence(self, at: EventTime, reason: str) -> list[TaskEffect]:
        """Stop the task within its grace period, after which the managers may replace it."""
        if not self.should_stop:
            self.stop_reason = reason
        self._request_stop(at, Stop(StopCause.WANTED), self.assignment.spec.task.run.stop_grace_ns)
        return self.set_desired(at, DesiredState.SHUTDOWN)

    def resume_stop(self, at: EventTime) -> list[TaskEffect]:
        """Continue stopping an owner whose dependents have exited."""
        self._continue_stop(at)
        return self._flush(at)

    def fail(self, at: EventTime, reason: str) -> list[TaskEffect]:
        """Stop a starting or running task with an error, so that it is replaced."""
        if self.status.state in (TaskState.STARTING, TaskState.RUNNING):
            self._request_stop(at, Stop(StopCause.UNABLE, reason))
        return self._flush(at)

    def record_oom_kills(self, at: EventTime, count: int) -> list[TaskEffect]:
        """Record the total number of the task's processes that have been OOM-killed."""
        changed = with_kills(self.status, count, at.wall_ns)
        if changed != self.status and not self.is_finished:
            self._set_status(changed)
        return self._flush(at)

    def set_unlisted(self, at: EventTime, *, is_unlisted: bool) -> list[TaskEffect]:
        """Record whether the engine has lost track of the container, so that it is replaced."""
        if not self.is_finished:
            self._update_status(is_unlisted=is_unlisted)
        return self._flush(at)

    def has_expired_checks(self, now: float) -> bool:
        """Return whether `expire_checks` is due."""
        return any(map(self._is_checking, self._checks.list_overdue(now)))

    def expire_checks(self, at: EventTime) -> list[TaskEffect]:
        """Mark the task's health as unknown if a check has gone without a result for too long."""
        for call in filter(self._is_checking, self._checks.list_overdue(at.now)):
            self._change_status(self._checks.expire(call, self.status))
        return self._flush(at)

    def acknowledge(self, at: EventTime) -> list[TaskEffect]:
        """Record that the leader has committed the task's latest status."""
        self._is_acknowledged = True
        return self._flush(at)

    def _flush(self, at: EventTime) -> list[TaskEffect]:
        if not self.is_finished:
            self._advance(at)
        # Remove a finished task from its engine once neither the managers nor a pending call needs
        # it.
        if self._is_unneeded() and not (self.is_forgotten or self._calls.are_pending):
            self._call(Call.REMOVE)
        effects, self._effects = self._effects, []
        return effects

    def _advance(self, at: EventTime) -> None:
        if self.should_stop:
            self._request_stop(at, Stop(StopCause.WANTED))
        if self._stop is not None or self._calls.are_pending:
            return
        match self.status.state:
            case TaskState.ASSIGNED | TaskState.ACCEPTED:
                self._advance_to(at, TaskState.PREPARING, "assigned")
                self._prepare(at)
            case TaskState.READY if self._has_new_addresses:
                self._has_new_addresses = False
                self._call(Call.PREPARE)
            case TaskState.READY if (
                self.desired is DesiredState.RUNNING and not self._wait_if_blocked(at)
            ):
                if self.group.must_join(self.assignment):
                    self._call(Call.PREPARE)
                    return
                self._transition(at, TaskState.STARTING, "start requested")
                self._start(at)

    def _prepare(self, at: EventTime) -> None:
        origin = self.assignment.task.origin
        # A client attaches to the prepared container, which must then not be replaced.
        if origin and origin.is_attached and (reason := self.group.find_owner_blocker()):
            self._update_status(reason=TaskReason.BLOCKED, message=reason)
            self._schedule(at, Call.PREPARE, BLOCKER_POLL_PERIOD_S)
        else:
            self._call(Call.PREPARE)

    def _start(self, at: EventTime) -> None:
        """Run the `pre_start` hooks if there are any, or start the process otherwise."""
        if not self._run_hooks(Call.PRE_START):
            self._call(Call.START)

    def _run_hooks(self, call: Call) -> bool:
        """Start the hooks for a lifecycle phase.

        Returns False if there are no hooks or they have already run.
        """
        if call in self._hooks_done or not hooks_at(call, self.assignment):
            return False
        self._hooks_done.add(call)
        self._update_status(reason=TaskReason.HOOK_RUNNING, message=call.value)
        self._call(call)
        return True

    def _request_stop(self, at: EventTime, stop: Stop, budget_ns: int | None = None) -> None:
        """Stop the task. The first cause determines its final status.

        With `budget_ns`, it and its dependents are killed within that time, without draining or
        hooks. If an unhealthy task gets a second cause while it waits for its turn, the wait of
        that cause applies instead.
        """
        is_first = self._stop is None
        if is_first:
            self._stop = stop
            self._trace(at, f"stopping: {stop.cause.value} {stop.error}")
            self._calls.due.pop(Call.PROBE, None)
            self._calls.due.pop(Call.READY_PROBE, None)
        if budget_ns is not None:
            self.group.lower_budget(at.now, budget_ns)
            self._continue_stop(at)
        elif is_first or self._unhealthy_at is not None:
            self._unhealthy_at = None
            self._calls.due.pop(Call.STOP, None)
            self._start_stopping(at, stop.cause)

    def _start_stopping(self, at: EventTime, cause: StopCause) -> None:
        """Start the wait that a cause allows, if any."""
        state, is_wanted = self.status.state, cause is StopCause.WANTED
        is_early = order(state) < order(TaskState.PREPARING)
        # A task that was adopted as unhealthy has no checks. If it waited again after each restart
        # of the agent, it might never be killed.
        is_staggered = self.assignment.staggers_kills and self._checks.health is not None
        # After an agent crash, the task may be further along than its saved status shows.
        if is_wanted and is_early and not (self._calls.busy or self._is_existing):
            self._finish(at, NEVER_STARTED)
        elif is_wanted and not self.is_dropped and stopping.has_clients(self.assignment, state):
            self._schedule(at, Call.DRAIN, 0.0 if self._is_drained else stopping.DRAIN_DEADLINE_S)
        elif cause is StopCause.UNHEALTHY and is_staggered and self.status.is_up:
            self._unhealthy_at = at.now
            self._schedule_kill(at, self.assignment.task)
        else:
            self._continue_stop(at)

    def _continue_stop(self, at: EventTime) -> None:
        """Take the next step after the wait. A signal in progress only gets a changed policy."""
        self._unhealthy_at = None
        has_budget = self.group.budget_ns is not None
        if not self.is_finished and self.group.evict(at.now):
            if has_budget:
                self._schedule(at, Call.STOP, self.group.signal_at - at.now)
            return
        if Call.PRE_STOP in self._calls.busy and not has_budget:
            self._warning = PRE_STOP_TIMEOUT_MESSAGE
        if self._signaled_at is None:
            if Call.WAIT in self._calls.busy and not has_budget and self._run_hooks(Call.PRE_STOP):
                self._schedule(at, Call.STOP, limit_s(Call.PRE_STOP, self.assignment))
                return
            self._signaled_at = at.now
        assignment = self.group.limit_grace(self.assignment)
        policy = stopping.policy_of(assignment)
        if self._calls.start(Call.STOP) or policy != self._signaled_policy:
            self._signaled_policy = policy
            self._effects.append(StartCall(Call.STOP, assignment))

    def _is_unneeded(self) -> bool:
        is_reported = self.is_dropped or self._is_acknowledged
        return self.is_finished and is_reported and self.desired is DesiredState.REMOVE

    def _succeeded(self, at: EventTime, call: Call, result: object = None) -> None:
        if call in _TIMEOUTS_S and call not in self._calls.busy:
            return  # The stop has moved on while this result was queued.
        self._calls.record_success(call)
        if isinstance(result, PortState):
            self._ports_changed(at, result)
        elif isinstance(result, Prepared):
            self._update_status(volumes=result.volumes)
        if self.is_finished and call is not Call.REMOVE:
            return
        match call:
            case Call.PREPARE if self.status.state is TaskState.PREPARING:
                self._transition(at, TaskState.READY, "prepared", reason=TaskReason.PREPARED)
            case Call.PRE_START if self._stop is None:
                self._update_status(reason=TaskReason.IN_PROGRESS, message="")
                self._call(Call.START)
            case Call.POST_START if not (self._stop or self._exit) and self._program is not None:
                self._update_status(reason=TaskReason.IN_PROGRESS, message="")
                self._start_checks(at, self._program, at.now)
            case Call.DRAIN:
                self._became_idle(at)
            case Call.PRE_STOP:
                self._continue_stop(at)
            case Call.STOP if Call.WAIT not in self._calls.busy:
                self._handle_exit(at, self._exit)
            case Call.REMOVE:
                self.is_forgotten = True
                self._effects.append(ForgetTask(self.assignment.task.id))

    def _became_idle(self, at: EventTime) -> None:
        self._busy_connections = 0
        if not self._is_drained and stopping.is_routed(self.assignment):
            self._schedule(at, Call.DRAIN, stopping.RECHECK_PERIOD_S)
        else:
            self._continue_stop(at)

    def _progressed(self, event: PrepareProgressed | DrainProgressed) -> None:
        if isinstance(event, DrainProgressed):
            if Call.DRAIN in self._calls.busy:
                self._busy_connections = event.connections
            return
        # Do not overwrite the message of a task that is stopping or already prepared.
        is_current = Call.PREPARE in self._calls.busy and self._stop is None
        if is_current and self.status.state is TaskState.PREPARING:
            status = replace(self.status, reason=TaskReason.IN_PROGRESS, message=event.progress)
            self._set_status(status)

    def _blocked(self, at: EventTime, call: Call, reason: str) -> None:
        self._calls.busy.discard(call)
        if self._stop is None and not self.is_finished:
            self._update_status(reason=TaskReason.BLOCKED, message=reason)
            self._schedule(at, call, STORAGE_POLL_PERIOD_S)

    def _failed(self, at: EventTime, failure: CallFailed) -> None:
        call, reason, is_retryable = failure.call, failure.reason, failure.is_retryable
        self._calls.busy.discard(call)
        self._trace(at, f"{call.value} failed: {reason}")
        if call is Call.WATCH_PORTS:
            self._watch_failed(at, failure)
            return
        if call in CHECK_CALLS:
            # A check that has never passed fails instead, as waiting would only stall a rollout.
            if is_retryable or (failure.is_not_executable and self._checks.has_passed(call)):
                self._check_not_started(at, call, reason)
            else:
                self._probed(at, call, reason)
            return
        if call in _STOP_CAUSE_BY_CALL and (self._stop or self._exit or self.is_finished):
            return  # The STOP in progress will finish the task, or its process has already exited.
        delay_s = self._calls.record_failure(call, is_retryable=is_retryable)
        if delay_s is not None:
            if call in (Call.PREPARE, Call.START):
                # Show users why the task is not starting as soon as the first attempt fails.
                cause = failure.cause or NOT_STARTED
                self._update_status(reason=TaskReason.RETRYING, message=reason, cause=cause)
            self._schedule(at, call, delay_s)
            return
        error = (
            reason + f" (tried {self._calls.failure_count(call)} times)" if is_retryable else reason
        )
        if call is Call.WAIT:
            self._handle_exit(at, None, lost=error)
        else:
            # The call may have partly succeeded, and the task's addresses are reused as soon as the
            # task is finished.
            why = _STOP_CAUSE_BY_CALL.get(call, StopCause.BROKEN)
            why = StopCause.UNATTEMPTED if failure.is_unattempted else why
            self._request_stop(at, Stop(why, error, failure.cause))

    def _started(self, at: EventTime, started: Started) -> None:
        if self.is_finished:
            return
        self._call(Call.WAIT)
        if self._stop is not None:
            return
        self._program = started
        if self.status.reason is TaskReason.BLOCKED:
            self._update_status(reason=TaskReason.IN_PROGRESS, message="")
        if not self.status.is_healthy:
            self._kill_unhealthy(at)  # The previous agent was about to kill it.
            return
        if self._checks.start_leader_check(self.assignment, self.status, at.now):
            self._schedule(at, Call.LEADER_PROBE, 0.0)
        if self.status.state is TaskState.STARTING and self._run_hooks(Call.POST_START):
            self._update_status(pid=started.pid, container_id=started.container_id)
        else:
            # The start period runs from the start of the process, which may predate this agent.
            age_s = max(0.0, (at.wall_ns - started.started_at_ns) / SECOND_NS)
            self._start_checks(at, started, at.now - age_s)

    def _start_checks(self, at: EventTime, started: Started, since: float) -> None:
        """Start the health and readiness checks, or wait for a listener if there are none."""
        process = {"pid": started.pid, "container_id": started.container_id}
        status = self._checks.start(self.assignment, started, self.status, since)
        has_readiness = self._checks.tracker(Call.READY_PROBE) is not None
        if self._checks.health is None and not has_readiness:
            self._listen_since = since
            status = listening.begin(self.assignment.listen, replace(self.status, **process))
            self._apply_listening(at, status)
            self._watch_ports(at)
            return
        self._change_status(replace(status, **process))
        if (health := self._checks.health) and self._is_checking(Call.PROBE):
            delay_s = self._checks.limit_delay_s(Call.PROBE, health.first_delay_s(at.now))
            self._schedule(at, Call.PROBE, delay_s)
        if has_readiness:
            delay_s = 0.0 if self.assignment.spec.can_sleep else FIRST_CHECK_DELAY_S
            self._schedule(at, Call.READY_PROBE, max(0.0, since + delay_s - at.now))

    def _become_running(self, at: EventTime, reason: TaskReason, why: str = "") -> None:
        if self.status.state is TaskState.STARTING:
            self._transition(at, TaskState.RUNNING, why or reason.value, reason=reason)

    def _apply_listening(self, at: EventTime, status: TaskStatus) -> None:
        """Set the status of a task without a check, which may end its start."""
        is_delayed = listening.delays_start(self.assignment.listen, status)
        if status.state is TaskState.STARTING and not is_delayed:
            self.status = status
            self._become_running(at, TaskReason.STARTED)
        else:
            self._change_status(status)

    def _get_listen_age_s(self, at: EventTime) -> float | None:
        """Return how long the task has had to listen, or None if its listeners are irrelevant."""
        if self._listen_since is None or self._stop is not None or self.has_exited:
            return None
        return at.now - self._listen_since

    def _watch_ports(self, at: EventTime, known: PortState | None = None) -> None:
        if self.assignment.listen and (age_s := self._get_listen_age_s(at)) is not None:
            self._calls.start(Call.WATCH_PORTS)
            watch = listening.build_watch(self.assignment, self.status, age_s, known)
            self._effects.append(StartCall(Call.WATCH_PORTS, self.assignment, watch=watch))

    def _ports_changed(self, at: EventTime, state: PortState) -> None:
        policy, age_s = self.assignment.listen, self._get_listen_age_s(at)
        if policy is None or age_s is None or state.ports != policy.ports:
            return
        status = listening.record_state(policy, self.status, state, age_s)
        if error := listening.find_failure(policy, status, state, age_s):
            self._request_stop(at, Stop(StopCause.UNABLE, error))
        else:
            self._apply_listening(at, status)
            self._watch_ports(at, state)

    def _watch_failed(self, at: EventTime, failure: CallFailed) -> None:
        if self._get_listen_age_s(at) is None:
            return
        delay_s = self._calls.record_failure(failure.call, is_retryable=failure.is_retryable)
        if delay_s is None:
            self._apply_listening(at, listening.forget(self.status))
        else:
            self._schedule(at, failure.call, delay_s)

    def _set_listen_policy(self, at: EventTime, latest: Assignment) -> None:
        is_outdated = listening.needs_restart(self.assignment.listen, latest.listen)
        self.assignment = replace(self.assignment, listen=latest.listen)
        if is_outdated and self._get_listen_age_s(at) is not None:
            self._apply_listening(at, listening.begin(latest.listen, listening.forget(self.status)))
        self._watch_ports(at)

    def _is_checking(self, call: Call) -> bool:
        """Return whether a check still applies. Only the leader check outlasts a stop request."""
        is_needed = not self.is_finished and (self._stop is None or call is Call.LEADER_PROBE)
        return is_needed and self._exit is None and self._checks.tracker(call) is not None

    def _schedule_check(self, at: EventTime, call: Call) -> None:
        if self._is_checking(call) and (tracker := self._checks.tracker(call)):
            self._schedule(at, call, self._checks.limit_delay_s(call, tracker.delay_s(at.now)))

    def _check_not_started(self, at: EventTime, call: Call, reason: Text) -> None:
        if call is Call.STOP_PROBE:
            self._stop_checked(at, "could not be started: " + reason)
        elif self._is_checking(call):
            self._change_status(self._checks.record_no_result(call, reason, self.status, at.now))
            self._schedule_check(at, call)

    def _probed(self, at: EventTime, call: Call, result: Text | Healthy | None) -> None:
        output = None if isinstance(result, Healthy) else result
        if call is Call.STOP_PROBE:
            self._stop_checked(at, output)
        if not self._is_checking(call):
            return
        if isinstance(result, Healthy):
            self._update_status(written_file=result.written_file)
        self._change_status(self._checks.record_result(call, output, self.status, at.now))
        if call is Call.PROBE and not self.status.is_healthy and output is not None:
            self._kill_unhealthy(at)
        elif call is not Call.LEADER_PROBE and self._checks.are_passing:
            self._become_running(at, TaskReason.HEALTHY)
        self._schedule_check(at, call)

    def _receive_stop_check(self, at: EventTime, assignment: Assignment) -> None:
        if self._stop_check.receive(assignment, at.now):
            self._schedule_stop_check(at, 0.0)

    def _stop_checked(self, at: EventTime, output: Text | None) -> None:
        if not self.is_finished:
            self._change_status(self._stop_check.record_result(output, self.status, at.now))
            self._schedule_stop_check(at, self._stop_check.delay_s)

    def _schedule_stop_check(self, at: EventTime, delay_s: float) -> None:
        is_needed = self._stop_check.check is not None and self.may_run and self._stop is None
        if is_needed and Call.STOP_PROBE not in self._calls.busy:
            self._schedule(at, Call.STOP_PROBE, delay_s)

    def _kill_unhealthy(self, at: EventTime) -> None:
        output = self.status.message
        cause = classify_health_failure(output)
        self._request_stop(at, Stop(StopCause.UNHEALTHY, "unhealthy: " + output, cause))

    def _schedule_kill(self, at: EventTime, task: Task) -> None:
        if self._unhealthy_at is not None and not self.is_finished:
            self._schedule(
                at, Call.STOP, max(0.0, self._unhealthy_at + kill_delay_s(task) - at.now)
            )

    def _handle_due(self, at: EventTime, call: Call, due: float) -> None:
        if self.is_forgotten or not self._calls.pop_due(call, due):
            return
        if call is Call.START and (
            self.status.state is TaskState.READY or self._wait_if_blocked(at)
        ):
            return
        if call is Call.PROBE and self._checks.health is not None:
            self._checks.health.record_start(at.now)
        if tracker := self._checks.tracker(call):
            self._checks.record_start(call, tracker.check, at.now)
        match call:
            case Call.PREPARE:
                self._prepare(at)
            case Call.START:
                self._start(at)
            case Call.STOP:
                self._continue_stop(at)
            case Call.WATCH_PORTS:
                self._watch_ports(at)
            case Call.STOP_PROBE:
                if self._stop_check.check is not None and self._calls.start(call):
                    self._stop_check.record_start()
                    self._effects.append(StartCall(call, self.assignment, self._stop_check.check))
            case _:
                self._call(call)
        if call is Call.DRAIN and Call.STOP not in self._calls.due:
            self._schedule(at, Call.STOP, stopping.drain_s(self.assignment))

    def _wait_if_blocked(self, at: EventTime) -> bool:
        """Return whether the task is blocked from starting, and if so, schedule the next check."""
        reason = self._blocker(self)
        if not reason:
            return False
        self._update_status(reason=TaskReason.BLOCKED, message=reason)
        self._schedule(at, Call.START, BLOCKER_POLL_PERIOD_S)
        return True

    def _handle_exit(self, at: EventTime, exit_: Exit | None, lost: Text = "") -> None:
        if self._stop is None and self.should_stop:
            self._stop = Stop(StopCause.WANTED)
        is_set_up = Call.POST_START not in self._calls.busy | self._calls.due.keys()
        if self._stop is None and self.assignment.task.run:
            # A job is complete as soon as its process exits.
            if not is_set_up:
                self._become_running(at, TaskReason.STARTED, "exited before its hooks finished")
            elif self._checks.has_passed_health:
                self._become_running(at, TaskReason.STARTED, "exited before becoming ready")
        if (
            exit_ is not None
            and exit_.is_provisional
            and self._stop is None
            and needs_exit_code(self.assignment)
        ):
            self._await_exit_code(at, exit_)
            return
        self._stop = blame_owner(self._stop, exit_)
        if self._stop is None and self.status.listening is Listening.AWAITED:
            # Not every service that declares a port is a server, so the exit code decides.
            self._become_running(at, TaskReason.STARTED, "exited before listening")
        is_overdue = stopping.is_overdue(self.assignment, self._signaled_at, at.now)
        lost = lost or self.stop_reason
        final = final_status(self.status.state, self._stop, exit_, lost, is_overdue=is_overdue)
        error = join_text("; ", filter(None, (final.error, self._warning)))
        self._finish(at, replaced(final, error=error))

    def _await_exit_code(self, at: EventTime, provisional: Exit) -> None:
        """Withdraw an exited task from traffic, and stop its checks and hooks."""
        self._exit = provisional
        self._calls.finish()
        self._update_status(
            reason=TaskReason.EXIT_PENDING, message="", is_ready=False, is_leader=False, pid=None
        )
        self._schedule(at, Call.WAIT, EXIT_POLL_PERIOD_S)

    def _finish(self, at: EventTime, final: FinalStatus) -> None:
        changes = {"reason": final.reason, "error": final.error, "exit_code": final.exit_code}
        changes |= {"pid": None, "is_leader": False, "check_error": "", "is_health_unknown": False}
        changes["is_unlisted"] = False
        # Without a drain timeout, the user has asked not to wait for connections.
        if stopping.drain_s(self.assignment):
            changes["busy_connections"] = self._busy_connections
        self._transition(at, final.state, final.why, **changes, cause=final.cause)
        self._calls.finish()

    def _adopt(self, at: EventTime, existing: ExistingTask, started: Started) -> None:
        """Adopt a task that is still running or that exited while the agent was down."""
        self._advance_to(at, TaskState.STARTING, "adopted")
        if existing.exit is None:
            self._started(at, started)
            if existing.problem:
                self._request_stop(at, Stop(StopCause.UNABLE, existing.problem))
            elif (origin := self.assignment.task.origin) is not None and origin.is_attached:
                error = "lost its client because the node's agent was restarted"
                self._request_stop(at, Stop(StopCause.UNABLE, error))
            return
        awaits_readiness = (
            self.assignment.spec.task.run.ready_check and not self.assignment.task.run
        )
        has_checks = check_of(started, self.assignment) or awaits_readiness
        if not has_checks and self.status.state is TaskState.STARTING:
            self._transition(at, TaskState.RUNNING, "adopted", reason=TaskReason.STARTED)
        if self.status.reason is not TaskReason.EXIT_PENDING:
            self.status = replace(self.status, is_exit_unobserved=True)
        self._handle_exit(at, existing.exit)

    def _resume(self, at: EventTime, *, is_prepared: bool) -> None:
        """Resume a task from its last saved status when the engine has no process for it."""
        match self.status.state:
            case TaskState.RUNNING | TaskState.STARTING if (
                self.status.state is TaskState.RUNNING or not is_prepared
            ):
                self.status = replace(self.status, is_exit_unobserved=True)
                self._handle_exit(at, None, "task not found in the engine")
            case _ if self.should_stop:
                pass
            case TaskState.STARTING if not self._wait_if_blocked(at):
                self._start(at)
            case TaskState.PREPARING:
                self._call(Call.PREPARE)
            case TaskState.READY if not is_prepared:
                self._call(Call.PREPARE)

    def _advance_to(self, at: EventTime, target: TaskState, why: str) -> None:
        """Transition through every state up to `target`."""
        for state in TaskState:
            if order(self.status.state) < order(state) <= order(target):
                self._transition(at, state, why)

    def _call(self, call: Call) -> None:
        if self._calls.start(call):
            tracker = self._checks.tracker(call)
            check = tracker.check if tracker else None
            is_prepared = call is Call.PREPARE and self.status.state is TaskState.READY
            is_repeated = is_prepared and (
                addresses.may_have_changed(self.assignment) or self.group.must_join(self.assignment)
            )
            volumes = self.status.volumes if call is Call.REMOVE or is_repeated else ()
            retained = stopping.retained_volumes(self.assignment, volumes)
            assignment = addresses.without_pull(self.assignment) if is_repeated else self.assignment
            if call is Call.PREPARE:
                assignment = self.group.start_preparing(assignment)
            self._effects.append(StartCall(call, assignment, check, retained, is_repeated))

    def _schedule(self, at: EventTime, call: Call, delay_s: float) -> None:
        self._calls.due[call] = at.now + delay_s
        self._effects.append(ScheduleCall(call, self.assignment.task.id, at.now + delay_s))

    def _transition(self, at: EventTime, new: TaskState, why: str, **changes: object) -> None:
        old, task_id = self.status.state, self.assignment.task.id
        try:
            check_transition(task_id, old, new, Writer.WORKER)
        except IllegalTransition as error:
            raise IllegalTransition(f"{error}\n" + "\n".join(self.history)) from None
        self._trace(at, f"{old.value} -> {new.value}: {why}")
        changes = {"reason": TaskReason.IN_PROGRESS, "message": "", "cause": None} | changes
        changes |= {"state": new, "since_ns": at.wall_ns, "start_bound_ns": 0}
        changes["awaits_readiness"] = False
        if order(new) <= order(TaskState.STARTING):
            changes["is_ready"] = self.assignment.spec.task.run.ready_check is None
        self._set_status(replace(self.status, **changes))
        self._effects.append(LogTransition(task_id, old, new, why))

    def _update_status(self, **changes: object) -> None:
        self._change_status(replace(self.status, **changes))

    def _change_status(self, status: TaskStatus) -> None:
        if status != self.status:
            self._set_status(status)

    def _set_status(self, status: TaskStatus) -> None:
        self.status = replace(status, counter=self.status.counter + 1)
        self._is_acknowledged = False

    def _trace(self, at: EventTime, entry: str) -> None:
        self.history.append(f"{at.now:.3f} {entry}")

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests and the simulator call this after every step."""
        history = self.history
        assert not (self.is_finished and self._calls.busy - {Call.STOP, Call.REMOVE}), history
        assert not (self.is_forgotten and self._calls.busy), history
        # These calls would cancel the signal, and the task would never finish.
        pending = self._calls.busy | self._calls.due.keys()
        assert Call.STOP not in self._calls.busy or not pending & _TIMEOUTS_S.keys(), history
        # A call must be pending unless the task is finished or waiting for the managers (READY).
        is_waiting = self.is_finished or self.status.state is TaskState.READY
        assert is_waiting or self.group.awaits_dependents or self._calls.are_pending, history
        is_needed = not self._is_unneeded() or self.is_forgotten
        assert is_needed or self._calls.are_pending, history


def _merge_copies(assignment: Assignment, latest: Assignment) -> Assignment:
    """Return `assignment` with the copies and shipments of `latest`, or itself if they are equal.

    An expectation is never dropped. The leader stops listing a copy when it is lost, and the task
    would then create an empty volume in its place.
    """
    if latest.shipments != assignment.shipments:
        assignment = replace(assignment, shipments=latest.shipments)
    if latest.copies == assignment.copies:
        return assignment
    copies = tuple({copy.name: copy for copy in (*assignment.copies, *latest.copies)}.values())
    return assignment if copies == assignment.copies else replace(assignment, copies=copies)
