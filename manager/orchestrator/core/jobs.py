"""Jobs: creates and replaces the tasks of each run.

The orchestrator's actor calls `reconcile_job` in every pass over a job. It starts due runs
(`schedule`), continues each active run slot by slot, and ends runs whose slots have all finished.

A run of a replicated job has slots 0 to N - 1, of which up to `max_concurrent` run at a time. A run
of a global job has a slot on each suitable node. A slot is done once any of its tasks has
completed; if it fails for good, it isn't retried. Only the end of a run is stored; progress is
derived from the tasks.

A task that has begun its work isn't moved like that of a service, since it would begin again. It
may end where it is, on a drained node up to the drain's deadline.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, NodeId, replace
from skep.domain.rows.nodes import Availability, NodeState
from skep.domain.rows.objects import Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.jobs import JobStatus, Run, RunState
from skep.domain.spec.service import RestartPolicy, ServiceMode, ServiceSpec
from skep.manager.orchestrator.core.concurrency import take_turns
from skep.manager.orchestrator.core.desired_slots import nodes_without
from skep.manager.orchestrator.core.plan import Plan
from skep.manager.orchestrator.core.restart import may_restart, start_ns, start_when_due
from skep.manager.orchestrator.core.schedule import start_due_runs, without_old_runs
from skep.manager.orchestrator.core.slots import in_order
from skep.manager.orchestrator.core.snapshot import Snapshot
from skep.manager.services.runs import NODE_RETURN_LIMIT_NS, with_newest_spec, with_run

# The pause before the second attempt of a scheduled job's task, doubled for each further one. All
# attempts together take ten minutes, as in Kubernetes, so that a database which restarts costs no
# planned run.
FIRST_PAUSE_NS = 10 * SECOND_NS
# How often to compare a schedule with the clock, which may have been changed.
CLOCK_RECHECK_NS = 30 * SECOND_NS


class Phase(enum.Enum):
    """How far a slot of a run is."""

    BUSY = "busy"
    DONE = "done"
    FAILED = "failed"
    GONE = "gone"  # Its only node can no longer run it.


def reconcile_job(snapshot: Snapshot, clock_ns: int) -> Plan:
    """Decides what to change about a job now. `clock_ns` is the leader's own clock."""
    plan = Plan()
    tasks: dict[int, list[Task]] = {}
    for task in snapshot.tasks:
        tasks.setdefault(task.run, []).append(task)
    service = with_newest_spec(snapshot.service, tasks, snapshot.now_ns)
    service = start_due_runs(service, tasks, clock_ns, snapshot.now_ns)
    service = take_turns(snapshot, service, tasks)
    job = service.job or JobStatus()
    if job.next_ns is not None:
        plan.recheck(snapshot.now_ns + min(max(job.next_ns - clock_ns, 0), CLOCK_RECHECK_NS))
    active = {run.number for run in job.active}
    for task in snapshot.tasks:
        if task.run not in active and task.is_wanted and not task.is_terminal:
            plan.decide().set_desired(task, DesiredState.SHUTDOWN, f"run {task.run} is over")
    # If anything is being stopped, start nothing now; the next pass waits for it.
    if not plan.decisions:
        last = next((run for run in reversed(job.runs) if not run.is_waiting), None)
        if last is not None and job.waiting is None and _continues_on_new_nodes(snapshot, last):
            # As in Swarm, nodes that join after the run still get their task.
            last = replace(last, state=RunState.RUNNING, ended_ns=None, message="")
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
    """Whether an ended run continues on new nodes. Scheduled runs don't, nor do those of a spec
    that the job no longer has."""
    if snapshot.spec.mode is not ServiceMode.GLOBAL_JOB or snapshot.spec.schedule is not None:
        return False
    if run.revision != snapshot.service.task_revision or run.state is RunState.REPLACED:
        return False
    return not run.is_active and bool(_nodes_without(snapshot, run))


def _nodes_without(snapshot: Snapshot, run: Run) -> list[NodeId]:
    """The nodes that are suitable for a global job and have no slot of the run yet."""
    had = {task.pinned_node_id for task in snapshot.tasks if task.run == run.number}
    return nodes_without(snapshot, had, run.revision)


@dataclass(frozen=True)
class _RunReconciler:
    """One pass over one active run."""

    snapshot: Snapshot
    run: Run
    job: JobStatus

    def reconcile(self, plan: Plan) -> Run:
        """Continue the run, and return its new record."""
        by_slot: dict[int, list[Task]] = {}
        for task in self.snapshot.tasks:
            if task.run == self.run.number:
                by_slot.setdefault(task.slot, []).append(task)
        found: dict[int, Phase] = {}
        for slot, tasks in sorted(by_slot.items()):
            found[slot] = self._reconcile_slot(in_order(tasks), plan)
        busy = sum(1 for phase in found.values() if phase is Phase.BUSY)
        new = self._new_slots(found)
        most = self._spec.max_concurrent or busy + len(new)
        for slot, node_id in tuple(new.items())[: max(most - busy, 0)]:
            plan.decide().create(self._new_task(slot, node_id), f"run {self.run.number}")
        counted: Mapping[int, Phase] = {k: v for k, v in found.items() if v is not Phase.GONE}
        is_global = self._spec.mode is ServiceMode.GLOBAL_JOB
        run = replace(self.run, wanted=len(counted) + len(new)) if is_global else self.run
        # A global job without suitable nodes waits for one.
        if busy or new or (is_global and not found):
            return run
        return self._ended(counted, by_slot)

    def _new_slots(self, found: Mapping[int, Phase]) -> dict[int, NodeId | None]:
        """The slots without a task, each with the only node that may run it, or None for any."""
        if self._spec.mode is ServiceMode.REPLICATED_JOB:
            return {slot: None for slot in range(self.run.wanted) if slot not in found}
        free = (slot for slot in itertools.count() if slot not in found)
        lacking = _nodes_without(self.snapshot, self.run)
        return dict(zip(free, lacking, strict=False))

    @property
    def _spec(self) -> ServiceSpec:
        return self.snapshot.spec_of(self.run.revision) or self.snapshot.spec

    @property
    def _is_last_attempt(self) -> bool:
        """Whether what fails isn't tried again, since another run waits for the end of this one, or
        a rollback has restored another spec."""
        is_outdated = self.run.revision != self.snapshot.service.task_revision
        return self.job.waiting is not None or (is_outdated and self.snapshot.spec.schedule is None)

    @property
    def _has_growing_pauses(self) -> bool:
        """Whether the user has left it to the schedule how often and how soon to try again."""
        policy, default = self._spec.task.restart, RestartPolicy()
        is_default = (policy.max_attempts, policy.delay_ns) == (None, default.delay_ns)
        return self._spec.schedule is not None and is_default

    def _ended(self, found: Mapping[int, Phase], by_slot: Mapping[int, list[Task]]) -> Run:
        failed = [slot for slot, phase in found.items() if phase is Phase.FAILED]
        ended = replace(
            self.run,
            state=RunState.FAILED if failed else RunState.COMPLETE,
            wanted=len(found),
            completed=len(found) - len(failed),
            ended_ns=self.snapshot.now_ns,
        )
        if not failed:
            return ended
        last = _last_end(in_order(by_slot[failed[0]])).status
        why = last.error or last.message or last.state.value
        more = f", and {len(failed) - 1} more" if len(failed) > 1 else ""
        return replace(
            ended, exit_code=last.exit_code, message=f"slot {failed[0]} has failed: {why}{more}"
        )

    # --------------------------------------------------------------------------- one slot

    def _reconcile_slot(self, tasks: Sequence[Task], plan: Plan) -> Phase:
        """Continue one slot."""
        live = [task for task in tasks if task.is_wanted and not task.is_terminal]
        if any(task.status.state is TaskState.COMPLETE for task in tasks):
            for task in live:
                plan.decide().set_desired(task, DesiredState.SHUTDOWN, "its slot has completed")
            return Phase.DONE
        pinned_id = tasks[-1].pinned_node_id
        may_end = any(self._may_end_there(task, plan) for task in live)
        if (
            pinned_id is not None
            and not may_end
            and (why := self._unfit_reason(pinned_id, tasks)) is not None
        ):
            for task in live:
                plan.decide().set_desired(task, DesiredState.SHUTDOWN, why)
            return Phase.GONE
        if self._is_last_attempt and _has_ended(tasks) and not any(map(_is_started, live)):
            for task in live:
                plan.decide().set_desired(task, DesiredState.SHUTDOWN, "its run isn't continued")
            return Phase.FAILED
        known = [task for task in live if self.snapshot.loss_reason(task) is None]
        if not known:
            return self._replace(tasks, live, plan)
        current = next((each for each in known if _is_started(each)), known[0])
        for task in known:
            if task is not current:
                plan.decide().set_desired(
                    task, DesiredState.REMOVE, "another task of its slot is running"
                )
        why = self.snapshot.eviction_reason(current)
        if why is not None and not self._may_end_there(current, plan):
            self._evict(current, why, plan)
        elif current.desired_state is DesiredState.READY and self._may_start(current):
            start_when_due(self.snapshot, current, self._blockers(current), plan)
        return Phase.BUSY

    def _replace(self, tasks: Sequence[Task], live: Sequence[Task], plan: Plan) -> Phase:
        """Continue a slot of which all tasks have ended, or are lost."""
        # A replacement that was given up when the node returned says nothing.
        lasting = [task for task in tasks if task.desired_state is not DesiredState.REMOVE]
        newest = lasting[-1] if lasting else tasks[-1]
        if newest not in live:
            if self.run.is_exclusive and any(map(_is_started, live)):
                # It may complete yet, whatever became of its replacement.
                return Phase.BUSY
            return self._replace_ended(tasks, plan)
        if newest.pinned_node_id is not None:
            return self._wait_for_node(newest, plan)
        self._replace_lost(live, plan)
        return Phase.BUSY

    def _may_start(self, task: Task) -> bool:
        """Whether a task is as ready as it has to be. That of an exclusive run starts only once it
        is, so that managers know whether it may be running."""
        return not self.run.is_exclusive or task.status.state is TaskState.READY

    def _may_end_there(self, task: Task, plan: Plan) -> bool:
        """Whether a task has begun its work, and may end it on its node."""
        node = self.snapshot.nodes.get(task.node_id) if task.node_id is not None else None
        if self.run.is_exclusive:
            # If its node is lost, its end will be known.
            is_at_work = _is_started(task)
        else:
            is_at_work = task.is_at_work and self.snapshot.loss_reason(task) is None
        if node is None or not is_at_work:
            return False
        if node.availability is not Availability.DRAIN:
            return True
        ends_ns = node.jobs_end_ns or 0
        if self.snapshot.now_ns >= ends_ns:
            return False
        plan.recheck(ends_ns)
        return True

    def _replace_ended(self, tasks: Sequence[Task], plan: Plan) -> Phase:
        """Replace the ended task of a slot, or give up the slot."""
        chain = [task for task in tasks if task.desired_state is not DesiredState.REMOVE]
        old = chain[-1] if chain else tasks[-1]
        node = self.snapshot.nodes.get(old.pinned_node_id or NodeId(""))
        if old.lost_ns is not None and node is not None and node.state is NodeState.DOWN:
            return self._wait_for_node(old, plan)
        is_failure = old.status.state in (TaskState.FAILED, TaskState.REJECTED)
        if is_failure and not may_restart(self._spec.restart, chain or tasks, self.snapshot.now_ns):
            if old.is_wanted:
                plan.decide().set_desired(
                    old, DesiredState.SHUTDOWN, "restart policy allows no more"
                )
            return Phase.FAILED
        if is_failure and old.start_at_ns is not None and self.snapshot.now_ns < old.start_at_ns:
            # It failed during preparation, before its own restart delay was over.
            plan.recheck(old.start_at_ns)
            return Phase.BUSY
        # A task that something else stopped, or whose node was lost, doesn't count as an attempt.
        attempt = old.attempt + 1 if is_failure else old.attempt
        at_ns = None
        if is_failure or (old.is_wanted and old.status.state is TaskState.SHUTDOWN):
            at_ns = start_ns(self._spec.restart, chain or tasks, self.snapshot.now_ns)
        if is_failure and self._has_growing_pauses:
            at_ns = max(at_ns or 0, self.snapshot.now_ns + (FIRST_PAUSE_NS << old.attempt))
        decision = plan.decide()
        if old.is_wanted:
            decision.set_desired(old, DesiredState.SHUTDOWN, f"ended: {old.status.state.value}")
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
        """Wait for the only node that may run the task, up to `NODE_RETURN_LIMIT_NS`."""
        if task.lost_ns is None:
            plan.decide().mark_lost(
                task, self.snapshot.now_ns, self.snapshot.loss_reason(task) or ""
            )
            return Phase.BUSY
        ends_ns = task.lost_ns + NODE_RETURN_LIMIT_NS
        if self.run.is_exclusive and _is_started(task) and not task.is_terminal:
            # Its end will be known, and it may complete until then.
            return Phase.BUSY
        if self.snapshot.now_ns < ends_ns:
            plan.recheck(ends_ns)
            return Phase.BUSY
        return Phase.FAILED

    def _replace_lost(self, lost: Sequence[Task], plan: Plan) -> None:
        """Replace tasks whose node is lost. Started ones stay wanted, since they may still
        complete, unless the node was removed."""
        decision = plan.decide()
        for task in lost:
            why = self.snapshot.loss_reason(task) or ""
            if task.node_id in self.snapshot.nodes and _is_started(task):
                if task.lost_ns is None:
                    decision.mark_lost(task, self.snapshot.now_ns, why)
            else:
                decision.set_desired(task, DesiredState.SHUTDOWN, why)
        new = replace(self._new_task(lost[-1].slot), attempt=lost[-1].attempt)
        decision.create(new, "its node is lost")

    def _evict(self, old: Task, why: str, plan: Plan) -> None:
        decision = plan.decide()
        decision.set_desired(old, DesiredState.SHUTDOWN, why)
        new = replace(self._new_task(old.slot), attempt=old.attempt)
        decision.create(replace(new, desired_state=DesiredState.READY), f"evicted: {why}")

    def _new_task(self, slot: int, node_id: NodeId | None = None) -> Task:
        new = self.snapshot.new_task(slot, self.run.revision, node_id)
        new = replace(new, run=self.run.number)
        is_held = self.run.is_exclusive or bool(self._blockers(new))
        return replace(new, desired_state=DesiredState.READY) if is_held else new

    def _blockers(self, new: Task) -> list[Task]:
        """The tasks that must end before a new one may start. Other active runs don't block it."""
        active = {run.number for run in self.job.active}
        return [
            old
            for old in self.snapshot.blockers(new)
            if old.run == new.run or old.run not in active or old.service_id != new.service_id
        ]


def _has_ended(tasks: Sequence[Task]) -> bool:
    """Whether a slot has had a task that ended, or is being stopped."""
    lasting = (task for task in tasks if task.desired_state is not DesiredState.REMOVE)
    return any(task.is_terminal or not task.is_wanted for task in lasting)


def _last_end(tasks: Sequence[Task]) -> Task:
    """The task whose end shows why a slot has failed; the newest one, if none has an error."""
    return next((task for task in reversed(tasks) if task.status.error), tasks[-1])


def _is_started(task: Task) -> bool:
    return task.desired_state is DesiredState.RUNNING and task.node_id is not None
