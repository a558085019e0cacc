"""Creates and replaces the tasks of job runs.

The orchestrator calls `reconcile_job` in every pass over a job. It starts the runs that are due
(see `schedule`), advances each active run slot by slot, and finishes a run once all its slots have
finished.

A run of a replicated job has slots 0 to N - 1, of which up to `max_concurrent` run at a time. A run
of a global job has one slot on each eligible node. A slot is done once any of its tasks has
completed, and is not retried once it has failed permanently. Only the outcome of a run is stored;
its progress is derived from the tasks.

Unlike a service task, a job task is not moved once it has started, since it would have to start
over. It is allowed to finish on its node, or on a drained node until the drain deadline.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.options.values import duration_text
from skep.domain.rows.nodes import Availability, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.service import RestartPolicy, ServiceMode, ServiceSpec
from skep.manager.orchestration.orchestrator.core.concurrency import start_waiting_run
from skep.manager.orchestration.orchestrator.core.desired_slots import eligible_nodes
from skep.manager.orchestration.orchestrator.core.pacing import defer_replacement
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.restart import (
    may_restart,
    next_start_at_ns,
    start_when_due,
)
from skep.manager.orchestration.orchestrator.core.schedule import start_due_runs, without_old_runs
from skep.manager.orchestration.orchestrator.core.slots import sort_by_age
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.services.runs import (
    NODE_RETURN_LIMIT_NS,
    replace_outdated_runs,
    with_run,
)

# Delay before the second attempt of a scheduled job's task, doubled for each further attempt. As in
# Kubernetes, the attempts span ten minutes in total, so that a database restart does not fail a
# scheduled run.
INITIAL_BACKOFF_NS = 10 * SECOND_NS
# How often to compare a schedule with the clock, in case the clock has been changed.
CLOCK_RECHECK_NS = 30 * SECOND_NS


class Phase(enum.Enum):
    """The progress of one slot in a run."""

    BUSY = "busy"
    DONE = "done"
    FAILED = "failed"
    GONE = "gone"  # The node that the slot is pinned to can no longer run it.


def reconcile_job(snapshot: Snapshot, clock_ns: int) -> Plan:
    """Compute the next changes for a job. `clock_ns` is the leader's wall clock."""
    plan = Plan()
    tasks: dict[int, list[Task]] = {}
    for task in snapshot.tasks:
        tasks.setdefault(task.run, []).append(task)
    service = _end_overdue_runs(snapshot, tasks, plan)
    service = replace_outdated_runs(service, tasks, snapshot.now_ns)
    if not snapshot.is_cluster_paused:
        service = start_due_runs(service, tasks, clock_ns, snapshot.now_ns)
    elif service.job is not None:
        service = replace(service, job=replace(service.job, next_at_ns=None))
    service = start_waiting_run(snapshot, service, tasks)
    job = service.job or JobStatus()
    if job.next_at_ns is not None:
        plan.recheck(snapshot.now_ns + min(max(job.next_at_ns - clock_ns, 0), CLOCK_RECHECK_NS))
    active = {run.number for run in job.active}
    for task in snapshot.tasks:
        if task.run not in active and task.is_wanted and not task.is_terminal:
            plan.decide().stop(task, f"run {task.run} has finished")
    # If any task is being stopped, do not start anything now. The next pass waits for it.
    if not plan.decisions:
        last = next((run for run in reversed(job.runs) if not run.is_waiting), None)
        if last is not None and job.waiting is None and _continues_on_new_nodes(snapshot, last):
            # As in Swarm, nodes that join after the run still get their task.
            last = replace(last, state=RunState.RUNNING, finished_at_ns=None, message="")
            if snapshot.spec.time_limit_ns is not None:
                last = replace(last, started_at_ns=snapshot.now_ns)
            service = with_run(service, last)
            job = service.job or JobStatus()
        runs = (
            _RunReconciler(snapshot, run, job).reconcile(plan)
            if run.is_active and not run.is_waiting
            else run
            for run in job.runs
        )
        service = replace(service, job=replace(job, runs=tuple(runs)))
    service = without_old_runs(service, clock_ns)
    if service.job != snapshot.service.job:
        plan.job = service.job
    return plan


def _continues_on_new_nodes(snapshot: Snapshot, run: Run) -> bool:
    """Return whether a finished run should continue on new nodes.

    This never applies to scheduled runs, or to runs of an outdated spec.
    """
    if snapshot.spec.mode is not ServiceMode.GLOBAL_JOB or snapshot.spec.schedule is not None:
        return False
    if run.revision != snapshot.service.task_revision or run.state is RunState.REPLACED:
        return False
    return not (run.is_active or run.is_timed_out) and bool(_nodes_without_slot(snapshot, run))


def _nodes_without_slot(snapshot: Snapshot, run: Run) -> list[NodeId]:
    """Return the nodes that are eligible for a global job and have no slot in this run yet."""
    used = {task.pinned_node_id for task in snapshot.tasks if task.run == run.number}
    return eligible_nodes(snapshot, used, run.revision)


@dataclass(frozen=True)
class _RunReconciler:
    """A single pass over one active run."""

    snapshot: Snapshot
    run: Run
    job: JobStatus

    def reconcile(self, plan: Plan) -> Run:
        """Advance the run and return its updated record."""
        by_slot: dict[int, list[Task]] = {}
        for task in self.snapshot.tasks:
            if task.run == self.run.number:
                by_slot.setdefault(task.slot, []).append(task)
        phases: dict[int, Phase] = {}
        for slot, tasks in sorted(by_slot.items()):
            phases[slot] = self._reconcile_slot(sort_by_age(tasks), plan)
        busy = sum(1 for phase in phases.values() if phase is Phase.BUSY)
        new = self._new_slots(phases)
        max_concurrent = self._spec.max_concurrent or busy + len(new)
        for slot, node_id in tuple(new.items())[: max(max_concurrent - busy, 0)]:
            plan.decide().create(self._new_task(slot, node_id), f"run {self.run.number}")
        counted: Mapping[int, Phase] = {k: v for k, v in phases.items() if v is not Phase.GONE}
        is_global = self._spec.mode is ServiceMode.GLOBAL_JOB
        run = replace(self.run, desired=len(counted) + len(new)) if is_global else self.run
        # A global job with no eligible nodes waits for one.
        if busy or new or (is_global and not phases):
            return run
        return self._finish_run(counted, by_slot)

    def _new_slots(self, phases: Mapping[int, Phase]) -> dict[int, NodeId | None]:
        """Return the slots that have no task, each with its required node, or None for any node."""
        if self._spec.mode is ServiceMode.REPLICATED_JOB:
            return {slot: None for slot in range(self.run.desired) if slot not in phases}
        free = (slot for slot in itertools.count() if slot not in phases)
        node_ids = _nodes_without_slot(self.snapshot, self.run)
        return dict(zip(free, node_ids, strict=False))

    @property
    def _spec(self) -> ServiceSpec:
        return self.snapshot.spec_of(self.run.revision) or self.snapshot.spec

    @property
    def _is_last_attempt(self) -> bool:
        """Whether retries are disabled for this run's failed tasks.

        This is the case if another run is waiting for this one, or a rollback has restored a
        different spec.
        """
        is_outdated = self.run.revision != self.snapshot.service.task_revision
        return self.job.waiting is not None or (is_outdated and self.snapshot.spec.schedule is None)

    @property
    def _uses_default_backoff(self) -> bool:
        """Whether this is a scheduled job with the default attempt limit and restart delay."""
        policy, default = self._spec.task.restart, RestartPolicy()
        is_default = (policy.max_attempts, policy.delay_ns) == (None, default.delay_ns)
        return self._spec.schedule is not None and is_default

    def _finish_run(self, phases: Mapping[int, Phase], by_slot: Mapping[int, list[Task]]) -> Run:
        failed = [slot for slot, phase in phases.items() if phase is Phase.FAILED]
        finished = replace(
            self.run,
            state=RunState.FAILED if failed else RunState.COMPLETE,
            desired=len(phases),
            completed=len(phases) - len(failed),
            finished_at_ns=self.snapshot.now_ns,
        )
        if not failed:
            return finished
        last = _last_failure(sort_by_age(by_slot[failed[0]])).status
        reason = last.error or last.message or last.state.value
        more = f", and {len(failed) - 1} more" if len(failed) > 1 else ""
        return replace(
            finished,
            exit_code=last.exit_code,
            message=f"slot {failed[0]} failed: " + reason + f"{more}",
        )

    # --------------------------------------------------------------------------- one slot

    def _reconcile_slot(self, tasks: Sequence[Task], plan: Plan) -> Phase:
        """Advance one slot and return its phase."""
        live = [task for task in tasks if task.is_wanted and not task.is_terminal]
        if any(task.status.state is TaskState.COMPLETE for task in tasks):
            for task in live:
                plan.decide().stop(task, "its slot has completed")
            return Phase.DONE
        pinned_id = tasks[-1].pinned_node_id
        may_finish = any(self._may_finish_in_place(task, plan) for task in live)
        if (
            pinned_id is not None
            and not may_finish
            and (reason := self._unfit_reason(pinned_id, tasks)) is not None
        ):
            for task in live:
                plan.decide().stop(task, reason)
            return Phase.GONE
        if self._is_last_attempt and _has_stopped_task(tasks) and not any(map(_is_started, live)):
            for task in live:
                plan.decide().stop(task, "its run is not being retried")
            return Phase.FAILED
        reachable = [task for task in live if self.snapshot.loss_reason(task) is None]
        if not reachable:
            return self._replace(tasks, live, plan)
        current = next(
            (candidate for candidate in reachable if _is_started(candidate)), reachable[0]
        )
        for task in reachable:
            if task is not current:
                plan.decide().stop(
                    task, "another task is already running in this slot", remove=True
                )
        reason = self.snapshot.eviction_reason(current)
        if reason is not None and not self._may_finish_in_place(current, plan):
            self._evict(current, reason, plan)
        elif current.desired_state is DesiredState.READY and self._may_start(current):
            start_when_due(self.snapshot, current, self._blockers(current), plan)
        return Phase.BUSY

    def _replace(self, tasks: Sequence[Task], live: Sequence[Task], plan: Plan) -> Phase:
        """Advance a slot in which every task has terminated or is lost."""
        # Ignore replacements that were removed when the lost node recovered.
        retained = [task for task in tasks if task.desired_state is not DesiredState.REMOVE]
        latest = retained[-1] if retained else tasks[-1]
        if latest not in live:
            if self.run.is_exclusive and any(map(_is_started, live)):
                # The started task may still complete, regardless of what happened to its
                # replacement.
                return Phase.BUSY
            return self._replace_terminated(tasks, plan)
        if latest.pinned_node_id is not None:
            return self._wait_for_node(latest, plan)
        reason = self.snapshot.loss_reason(latest) or ""
        if not defer_replacement(self.snapshot, latest, reason, plan):
            self._replace_lost(live, plan)
        return Phase.BUSY

    def _may_start(self, task: Task) -> bool:
        """Return whether a task may be started.

        Tasks of an exclusive run must report READY first, so that managers know whether they may be
        running.
        """
        return not self.run.is_exclusive or task.status.state is TaskState.READY

    def _may_finish_in_place(self, task: Task, plan: Plan) -> bool:
        """Return whether a task has started and is allowed to finish on its node."""
        node = self.snapshot.nodes.get(task.node_id) if task.node_id is not None else None
        if self.run.is_exclusive:
            # Even if the node is lost, fencing will establish when the task has stopped.
            is_in_progress = _is_started(task)
        else:
            is_in_progress = task.is_active_job_task and self.snapshot.loss_reason(task) is None
        if node is None or not is_in_progress:
            return False
        if node.availability is not Availability.DRAIN:
            return True
        deadline_ns = node.jobs_end_at_ns or 0
        if self.snapshot.now_ns >= deadline_ns:
            return False
        plan.recheck(deadline_ns)
        return True

    def _replace_terminated(self, tasks: Sequence[Task], plan: Plan) -> Phase:
        """Replace a slot's terminated task, or fail the slot."""
        chain = [task for task in tasks if task.desired_state is not DesiredState.REMOVE]
        old = chain[-1] if chain else tasks[-1]
        node = self.snapshot.nodes.get(old.pinned_node_id or NodeId(""))
        if old.lost_at_ns is not None and node is not None and node.state is NodeState.DOWN:
            return self._wait_for_node(old, plan)
        is_failure = old.status.state in (TaskState.FAILED, TaskState.REJECTED)
        if is_failure and not may_restart(self._spec.restart, chain or tasks, self.snapshot.now_ns):
            if old.is_wanted:
                plan.decide().stop(old, "restart policy exhausted")
            return Phase.FAILED
        if is_failure and old.start_at_ns is not None and self.snapshot.now_ns < old.start_at_ns:
            # The task failed during preparation, before its restart delay had elapsed.
            plan.recheck(old.start_at_ns)
            return Phase.BUSY
        # A task that was stopped externally or lost with its node does not count as an attempt.
        attempt = old.attempt + 1 if is_failure else old.attempt
        at_ns = None
        if is_failure or (old.is_wanted and old.status.state is TaskState.SHUTDOWN):
            at_ns = next_start_at_ns(self._spec.restart, chain or tasks, self.snapshot.now_ns)
        if is_failure and self._uses_default_backoff:
            at_ns = max(at_ns or 0, self.snapshot.now_ns + (INITIAL_BACKOFF_NS << old.attempt))
        decision = plan.decide()
        decision.stop(old, f"terminated: {old.status.state.value}")
        new = self._new_task(old.slot, old.pinned_node_id)
        new = replace(new, attempt=attempt, start_at_ns=at_ns)
        if at_ns is not None:
            new = replace(new, desired_state=DesiredState.READY)
        decision.create(new, f"attempt {attempt}" if is_failure else "not a failure")
        return Phase.BUSY

    def _unfit_reason(self, node_id: NodeId, tasks: Sequence[Task]) -> str | None:
        node = self.snapshot.nodes.get(node_id)
        if node is None:
            return "node removed"
        is_placed = any(task.node_id is not None for task in tasks)
        return self.snapshot.unfit_reason(node, self.run.revision, is_placed=is_placed)

    def _wait_for_node(self, task: Task, plan: Plan) -> Phase:
        """Wait up to `NODE_RETURN_LIMIT_NS` for a pinned task's node to recover."""
        if task.lost_at_ns is None:
            plan.decide().mark_lost(
                task, self.snapshot.now_ns, self.snapshot.loss_reason(task) or ""
            )
            return Phase.BUSY
        deadline_ns = task.lost_at_ns + NODE_RETURN_LIMIT_NS
        if self.run.is_exclusive and _is_started(task) and not task.is_terminal:
            # Fencing will establish when the task has stopped, and it may complete before then.
            return Phase.BUSY
        if self.snapshot.now_ns < deadline_ns:
            plan.recheck(deadline_ns)
            return Phase.BUSY
        return Phase.FAILED

    def _replace_lost(self, lost: Sequence[Task], plan: Plan) -> None:
        """Replace tasks that are on a lost node.

        Started tasks remain desired because they may still complete, unless the node was removed.
        """
        decision = plan.decide()
        for task in lost:
            reason = self.snapshot.loss_reason(task) or ""
            if task.node_id in self.snapshot.nodes and _is_started(task):
                if task.lost_at_ns is None or task.is_paced:
                    decision.mark_lost(task, self.snapshot.now_ns, reason)
            else:
                decision.stop(task, reason)
        new = replace(self._new_task(lost[-1].slot), attempt=lost[-1].attempt)
        decision.create(new, "its node is lost")

    def _evict(self, old: Task, reason: str, plan: Plan) -> None:
        decision = plan.decide()
        decision.stop(old, reason)
        new = replace(self._new_task(old.slot), attempt=old.attempt)
        decision.create(replace(new, desired_state=DesiredState.READY), "evicted: " + reason)

    def _new_task(self, slot: int, node_id: NodeId | None = None) -> Task:
        new = self.snapshot.new_task(slot, self.run.revision, node_id)
        new = replace(new, run=self.run.number)
        is_held = self.run.is_exclusive or bool(self._blockers(new))
        return replace(new, desired_state=DesiredState.READY) if is_held else new

    def _blockers(self, new: Task) -> list[Task]:
        """Return the tasks that must stop before a new task starts, ignoring other active runs."""
        active = {run.number for run in self.job.active}
        return [
            old
            for old in self.snapshot.blockers(new)
            if old.run == new.run or old.run not in active or old.service_id != new.service_id
        ]


def _has_stopped_task(tasks: Sequence[Task]) -> bool:
    """Return whether any task in a slot has terminated or is being stopped."""
    retained = (task for task in tasks if task.desired_state is not DesiredState.REMOVE)
    return any(task.is_terminal or not task.is_wanted for task in retained)


def _last_failure(tasks: Sequence[Task]) -> Task:
    """Return the latest task with an error, or the latest task if none has one."""
    return next((task for task in reversed(tasks) if task.status.error), tasks[-1])


def _is_started(task: Task) -> bool:
    return task.desired_state is DesiredState.RUNNING and task.node_id is not None


def _end_overdue_runs(
    snapshot: Snapshot, tasks: Mapping[int, Sequence[Task]], plan: Plan
) -> Service:
    """Return the job with its overdue runs marked as timed out.

    The deadline is derived from the run's stored start time, so it survives a leader change. Ending
    a run needs no response from its nodes. Its tasks are then stopped, and the next run waits for
    them unless the schedule allows overlap (see `concurrency`).

    The latest spec's limit applies, so a limit can be added to a run that is already hung. `tasks`
    maps each run number to the run's tasks.
    """
    service, now_ns = snapshot.service, snapshot.now_ns
    limit_ns = service.spec.time_limit_ns
    if limit_ns is None:
        return service
    for run in (service.job or JobStatus()).active:
        if run.is_waiting:
            continue
        if now_ns < (deadline_ns := snapshot.timeline.add(run.started_at_ns, limit_ns)):
            plan.recheck(deadline_ns)
            continue
        run_tasks = tasks.get(run.number, ())
        done = {task.slot for task in run_tasks if task.status.state is TaskState.COMPLETE}
        if done and len(done) >= run.desired:
            continue
        timed_out = replace(
            run,
            state=RunState.FAILED,
            is_timed_out=True,
            completed=len(done),
            finished_at_ns=now_ns,
            message=f"exceeded its time limit of {duration_text(limit_ns)}",
        )
        service = with_run(service, timed_out)
    return service
