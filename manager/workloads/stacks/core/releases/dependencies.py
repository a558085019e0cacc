"""Orders the changes to a stack's services according to `StackSpec.dependencies`.

Dependencies are checked once per service revision, before its first task is created. Tasks that are
replaced, rescheduled or added later do not wait, except after a boot (see `boot_order`). An unmet
dependency never stops anything: until it is met, the service keeps running unchanged.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import cached_property
from graphlib import TopologicalSorter

from skep.domain.base import SECOND_NS
from skep.domain.groups import find_groups, owner_of
from skep.domain.messages.control import ServiceView
from skep.domain.options.constraints import are_met
from skep.domain.revisions import by_name
from skep.domain.rows.listening import Listening
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.problems import Phase, ProblemCode
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.order import Condition, Dependency, DependencyGraph, optional_dependencies
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import FailureAction, RestartCondition, ServiceSpec, StackSpec
from skep.domain.storage import has_writable_storage
from skep.domain.tasktext import Text, join_text
from skep.explain.instances import is_incomplete
from skep.explain.state import problem_text
from skep.explain.text import join_names
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.timeline import read_timeline
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.services.ahead import is_release_ahead
from skep.manager.orchestration.services.group_rules import group_of, list_partners
from skep.manager.orchestration.services.handovers import leaves_gap
from skep.manager.orchestration.services.revisions import needs_new_tasks
from skep.manager.workloads.resources.core.readiness import target_problems, unready_tasks
from skep.manager.workloads.resources.core.status import service_view

_NEEDS = {
    Condition.STARTED: "to start",
    Condition.HEALTHY: "to be healthy",
    Condition.COMPLETED: "to complete",
}
# A new service may crash until an undeclared dependency becomes available.
LOOP_LIMIT_NS = 60 * SECOND_NS
# Most processes that cannot start at all exit sooner than this.
MIN_READY_NS = SECOND_NS
# Time for the orchestrator to record that a restart loop has ended.
_STEADY_MARGIN_NS = 5 * SECOND_NS
_FAILED = (Phase.PAUSED, Phase.ROLLING_BACK, Phase.ROLLED_BACK, Phase.ROLLBACK_PAUSED)


class DependencyChecker:
    """Evaluates the progress and dependencies of a stack's services at one point in an update."""

    def __init__(self, view: View, stack: Stack, update: StackUpdate, now_ns: int) -> None:
        self._view = view
        self._now_ns = now_ns
        self._timeline = read_timeline(view)
        self._update = update
        self.is_rollback = update.state.is_rollback
        # A promotion can take days, during which any service may restart or lose its node.
        self._resumed_at_ns = now_ns if update.awaiting_promotion else update.resumed_at_ns
        rows = [row for row in view.all(Service) if row.handover and row.stack_id == stack.id]
        self._successors = {new.name for row in rows for new in row.list_successors()}
        self._predecessors = rows
        self.optional = optional_dependencies(stack.spec.dependencies) - self._successors
        """The services that are optional for all of their dependents, and replace no other."""
        self._dependencies: dict[str, list[Dependency]] = defaultdict(list)
        self._awaited: set[str] = set()
        self._changes = {change.name: change for change in update.services}
        # A deploy does not run a job that has triggers, so nothing waits for such a job.
        triggered = {spec.name for spec in stack.spec.services if spec.schedule is not None}
        self._groups = GroupOrder(view, stack.spec, self._changes)
        for dependency in stack.spec.dependencies:
            if dependency.on in triggered or self._groups.is_left_to_nodes(dependency):
                continue
            self._dependencies[dependency.service].append(dependency)
            if dependency.is_required and self.is_waiting(dependency.service):
                self._awaited.add(dependency.on)
        self.specs = by_name(stack.spec.services)
        self._overlap = MonitorOverlap(view, stack, update, has_handover=bool(rows))
        self._statuses: dict[str, ServiceView | None] = {}
        # Cached, because each check reads all tasks of a service that may have hundreds of
        # dependents.
        self._unmet: dict[tuple[str, Condition, bool], str] = {}
        self._absent = frozenset(update.absent)
        # Another release may have yet to create a dependency.
        self._summary = stack.update or update
        # A migration of another release runs first too, unless that release waits for a user.
        self._due = {
            change.name
            for status in (release.status for release in view.releases_of(stack.id))
            if status.state.is_active and not status.awaiting_promotion
            for change in status.services
            if change.is_pending and change.name not in self._changes
        }
        self._unmet_behind: dict[str, str] = {}

    def service(self, name: str) -> ServiceView | None:
        """Return the status of one of the stack's services, or None if it does not exist."""
        if name not in self._statuses:
            row = self._view.named(Service, name)
            self._statuses[name] = None if row is None else service_view(self._view, row)
        return self._statuses[name]

    def invalidate(self, name: str) -> None:
        """Discard the cached state of a service that has changed."""
        self._statuses.pop(name, None)
        self._unmet.clear()
        self._unmet_behind.clear()

    # ------------------------------------------------------------------------ service changes

    def wait_reason(self, change: ServiceChange, old: ServiceSpec | None) -> str:
        """Return why a service must wait, or "" if its change can start.

        `old` is the service's spec before the change. See also `GroupOrder`.
        """
        if reason := self._own_wait_reason(change, old):
            return reason
        for name in filter(self.is_waiting, self._groups.list_companions(change.name)):
            row = self._view.named(Service, name)
            if reason := self._own_wait_reason(self._changes[name], row.spec if row else None):
                return f"{reason}, together with {name}"
        return ""

    def _own_wait_reason(self, change: ServiceChange, old: ServiceSpec | None) -> str:
        if (spec := self.specs.get(change.name)) is None:
            return ""  # It was to be restarted, and has since left the stack with its dependencies.
        if old is not None and not (change.is_restarted or needs_new_tasks(old, spec)):
            # The change only scales or relabels a revision, and its dependencies were already met.
            return ""
        reason = next(filter(None, map(self._unmet_reason, self._dependencies[change.name])), "")
        owners = self._groups.list_owners(change.name)
        if not reason and (monitored := self._overlap.find_awaited(change.name, owners)):
            reason = f"waiting for the monitor period of {monitored} to end"
        if reason:
            # Otherwise, the earlier release would run again until the dependency is met.
            return "" if is_release_ahead(self._view, spec) else reason
        service = self._view.named(Service, change.name)
        if service is not None and service.handover and service.handover.delays_update:
            names = join_names([new.name for new in service.handover.successors])
            return f"waiting for {names} to take over"
        return ""

    def is_ready(self, name: str) -> bool:
        """Return whether a service is healthy with the spec that this update gives it."""
        change, status = self._changes.get(name), self.service(name)
        if status is None or status.service.is_removing or change is None:
            return status is not None and self._is_healthy(status)
        has_failed = not self.is_rollback and bool(self.failure_reason(change))
        return self.is_done(change) and self._is_healthy(status) and not has_failed

    def is_done(self, change: ServiceChange) -> bool:
        """Return whether a service's change is finished, or no longer blocks other services."""
        status = self.service(change.name)
        if status is None or change.is_waiting:
            return not change.is_waiting
        if self._is_outage_tolerated(status):
            return True
        if (job := status.service.job) and status.phase is Phase.WAITING and not job.active:
            return True  # A rollback has restored it without a run.
        if self._is_healthy(status):
            return self._stable_at(change, status) <= self._now_ns
        may_fail = change.is_retained or change.name in self.optional
        return may_fail and bool(self.failure_reason(change))

    def is_released(self, change: ServiceChange) -> bool:
        """Return whether a change is done or promoted, or was done before the service went down."""
        if self.is_done(change):
            return True
        status = self.service(change.name)
        if status is None or change.is_waiting or change.before in (None, status.service.revision):
            return False
        service, update = status.service, status.service.update
        has_succeeded = service.is_updated and update is not None and not update.failed_slots
        has_succeeded |= (
            service.canary is not None and service.released_revision == service.revision
        )
        return has_succeeded and not service.holds and service.name not in self._successors

    def find_awaiting_promotion(self, changes: Sequence[ServiceChange]) -> tuple[str, ...]:
        """Return the services that await promotion, or () while other changes are in progress."""
        names = []
        for change in (item for item in changes if not item.is_waiting):
            status = self.service(change.name)
            if status is not None and status.service.is_awaiting_promotion:
                names.append(change.name)
            elif not self.is_done(change):
                return ()
        return tuple(names)

    def _stable_at(self, change: ServiceChange, status: ServiceView) -> int:
        """Return the time at which a new service has been up long enough to count as healthy.

        Return 0 for jobs and existing services.
        """
        if change.before is not None or status.service.spec.mode.is_job:
            return 0
        tasks = (t for t in self._view.tasks_of_service(status.service.id) if not t.is_terminal)
        since_ns = [task.check_started_at_ns or task.healthy_at_ns or 0 for task in tasks]
        return self._timeline.add(max(since_ns), MIN_READY_NS) if since_ns else 0

    def failure(self) -> tuple[str, Text] | None:
        """Return the failed service and the reason, or None if the update may still succeed.

        Optional dependencies are ignored.
        """
        for change in self._update.services:
            status = self.service(change.name)
            if change.is_waiting or change.name in self.optional:
                continue
            if change.name in self._successors and (status is None or status.service.is_removing):
                return change.name, "it was removed"
            if reason := self.failure_reason(change):
                return change.name, reason
        waiting = (change for change in self._update.services if change.is_waiting)
        return next(filter(None, map(self._failed_dependency, waiting)), None)

    def failure_reason(self, change: ServiceChange) -> Text:
        """Return why a change that has been applied has failed, or ""."""
        if (status := self.service(change.name)) is None or self._is_outage_tolerated(status):
            return ""
        update = status.service.update
        if self._is_healthy(status):
            if not self.is_rollback and leaves_gap(self._view, status.service, self._predecessors):
                return _problems(status) or "it cannot run where the service that it replaces does"
            # A change that was withdrawn while it waited leaves an earlier rollback in place.
            if update is None or update.started_at_ns < change.since_ns:
                return ""
            return update.reason or update.message if status.service.is_rolled_back else ""
        if status.phase in (Phase.PAUSED, Phase.ROLLBACK_PAUSED) and update is not None:
            return update.reason or update.message
        if change.before is None and self._is_looping(change, status):
            return _problems(status)
        return self._outage_reason(change, status)

    def _is_looping(self, change: ServiceChange, status: ServiceView) -> bool:
        """Return whether a new service has been in a restart loop long enough to count as failed.

        A service that has a health check, or that other services are waiting for, is not considered
        failed until its deadline.
        """
        is_awaited = change.name in self._awaited
        has_restarts = any(problem.restarts for problem in status.problems)
        is_eligible = not status.service.spec.task.run.startup_checks and not is_awaited
        due_ns = self._timeline.add(max(change.since_ns, self._resumed_at_ns), LOOP_LIMIT_NS)
        return is_eligible and has_restarts and self._now_ns >= due_ns

    def is_waiting(self, name: str) -> bool:
        """Return whether the update has yet to apply a service's change."""
        change = self._changes.get(name)
        return change is not None and change.is_waiting

    def stuck_reason(self, change: ServiceChange) -> Text:
        """Return why a service's rollback is stuck, or "" if it can still succeed."""
        status = self.service(change.name)
        if status is None or self.is_done(change):
            return ""
        if status.service.spec.schedule is not None:
            return ""  # The job's latest run may have failed, but the rollback does not need it.
        if status.phase in (Phase.PAUSED, Phase.ROLLBACK_PAUSED, Phase.GAVE_UP):
            return _problems(status) or "its rollback is paused"
        return self._outage_reason(change, status)

    def _is_healthy(self, status: ServiceView) -> bool:
        """Return whether a service is running as specified, ignoring unschedulable slots."""
        if status.service.holds and status.desired:
            return False
        tasks = tuple(self._view.tasks_of_service(status.service.id))
        has_dead_route = status.not_listening and routing_of(status.service.spec).ports
        if has_dead_route or target_problems(self._view, status.service, tasks):
            return status.is_converged
        # A completed update excuses the failures of some tasks, but not of all.
        is_updated = status.service.is_updated and self._is_up(status)
        if status.is_converged or (is_updated and not self._unready_tasks(status)):
            return True
        if status.phase is not Phase.STARTING or not self._is_up(status):
            return False
        pending = [task for task in tasks if task.is_wanted and not task.status.is_available]
        if status.service.budget_wait:
            # A drain or restart is waiting. Its successors say nothing about this update.
            serving = {task.slot for task in tasks if is_running(task)}
            return all(task.slot in serving or _has_no_node(task) for task in pending)
        return bool(pending) and all(map(_has_no_node, pending))

    def _is_up(self, status: ServiceView) -> bool:
        """Return whether a task is available. Only a successor's new tasks serve what it gains."""
        service = status.service
        if service.name not in self._successors:
            return status.running > 0
        tasks = self._view.tasks_of_service(service.id)
        return any(is_running(task) and task.revision == service.task_revision for task in tasks)

    def _is_outage_tolerated(self, status: ServiceView) -> bool:
        """Return whether a service's policy let its update complete with no task left to run.

        Each slot has either failed or completed. A successor must serve, whatever its policy.
        """
        service, update = status.service, status.service.update
        if update is None or not service.is_updated or service.name in self._successors:
            return False
        failed = len(update.failed_slots)
        if status.running or not (failed and failed + status.completed >= status.desired > 0):
            return False
        # If a task has outlasted the monitor period since, this is a different outage.
        return not any(
            _down_since_ns(task) >= self._timeline.add(task.healthy_at_ns, update.policy.monitor_ns)
            for task in self._view.tasks_of_service(service.id)
            if task.revision == service.task_revision and task.healthy_at_ns is not None
            if task.slot in update.failed_slots
        )

    def _unready_tasks(self, status: ServiceView) -> list[Task]:
        """Return a service's unready tasks, except in slots that its update was allowed to skip."""
        if not any(problem.is_unready for problem in status.problems):
            return []
        update = status.service.update
        skipped = () if update is None else update.failed_slots
        tasks = unready_tasks(self._view.tasks_of_service(status.service.id))
        return [task for task in tasks if task.slot not in skipped]

    def next_deadline_at_ns(self, changes: Sequence[ServiceChange]) -> int | None:
        """Return the earliest upcoming deadline of these changes, if any."""
        deadlines, own = [], {change.name: change for change in changes}
        for name in {*own, *(item.on for key in own for item in self._dependencies[key])}:
            status = self.service(name)
            if status is not None and _has_deadline(status):
                deadlines.append(self._deadline_at_ns(own.get(name), status))
            elif status is not None and name in own:
                deadlines.append(self._stable_at(own[name], status))
        return min((deadline for deadline in deadlines if deadline > self._now_ns), default=None)

    # --------------------------------------------------------------------------- dependencies

    def _unmet_reason(self, dependency: Dependency) -> str:
        """Return why a dependency is not met, or "" if it is met or can be skipped."""
        key = dependency.on, dependency.condition, dependency.is_required
        if key not in self._unmet:
            self._unmet[key] = self._evaluate_dependency(dependency)
        return self._unmet[key]

    def _evaluate_dependency(self, dependency: Dependency) -> str:
        on, condition = dependency.on, dependency.condition
        message = f"waiting for {on} {_NEEDS[condition]}"
        change, status = self._changes.get(on), self.service(on)
        if self.is_waiting(on) or (condition is Condition.COMPLETED and on in self._due):
            return message
        if status is None and on in self._absent:
            return self._find_unmet_behind(on)
        if status is None:
            return message if on in self.specs and dependency.is_required else ""
        if (
            change
            and dependency.is_required
            and not self.is_rollback
            and self.failure_reason(change)
        ):
            return message  # It may be healthy, but only because it has been rolled back.
        # The other members of its group may be waiting for this very dependency.
        status = self._get_status_alone(status)
        if self._is_met(status, condition, is_changed=change is not None):
            return ""
        has_failed = status.phase in _FAILED or self._outage_reason(change, status)
        return "" if has_failed and not dependency.is_required else message

    def _get_status_alone(self, status: ServiceView) -> ServiceView:
        """Return a service's status without regard to its dependents and their ports."""
        tasks = self._view.tasks_of_service(status.service.id)
        if not any(map(is_incomplete, tasks)):
            return status
        return service_view(self._view, status.service, alone=True)

    def _awaits_other_member(self, status: ServiceView) -> bool:
        """Return whether a service lacks only members whose own changes have deadlines."""
        group = group_of(self._view, status.service)
        if group is None or not self._is_healthy(self._get_status_alone(status)):
            return False
        later = group.members[group.members.index(status.service.name) + 1 :]
        changes = (self._changes[name] for name in group.members if name in self._changes)
        return any(
            change.is_waiting or (change.name in later and not self.is_done(change))
            for change in changes
        )

    def _find_unmet_behind(self, name: str) -> str:
        """Return which of the update's services an absent service would still be waiting for."""
        if name not in self._unmet_behind:
            graph = {key: [d.on for d in self._dependencies[key]] for key in self._update.absent}
            # In this order, long chains need no recursion.
            for key in (key for key in TopologicalSorter(graph).static_order() if key in graph):
                related = (
                    d for d in self._dependencies[key] if d.on in graph or d.on in self._changes
                )
                self._unmet_behind[key] = next(filter(None, map(self._unmet_reason, related)), "")
        return self._unmet_behind[name]

    def _is_met(self, status: ServiceView, condition: Condition, *, is_changed: bool) -> bool:
        if status.service.spec.mode.is_job:
            # A rollback restores a job without running it, and its earlier run may be unknown.
            is_restored = status.service.latest_run is None and status.is_converged
            is_started = condition is not Condition.COMPLETED and status.running > 0
            return status.phase is Phase.COMPLETED or is_restored or is_started
        if condition is Condition.COMPLETED:
            return status.phase is Phase.COMPLETED
        if status.service.is_sleeping:
            return False  # The waiting service wakes it.
        is_healthy = self._is_healthy(status)
        if is_changed and status.service.update is not None:
            is_required = status.service.name not in self.optional
            return is_healthy or (is_required and self._overlap.may_follow(status))
        if is_healthy:
            return True  # Possibly with zero replicas.
        if condition is Condition.HEALTHY:
            return not is_changed and status.running > 0
        return status.running > 0 or self._has_started(status)

    def _has_started(self, status: ServiceView) -> bool:
        """Return whether a task has finished `post_start` and is not ready yet."""
        tasks = self._view.tasks_of_service(status.service.id)
        return any(
            task.is_wanted
            and (
                task.status.is_unready
                or (task.status.listening is Listening.AWAITED and not task.is_terminal)
                or (task.status.state is TaskState.STARTING and task.status.start_bound_ns)
            )
            for task in tasks
        )

    # ---------------------------------------------------------------------------- deadlines

    def _failed_dependency(self, change: ServiceChange) -> tuple[str, Text] | None:
        """Return a required dependency that can no longer be met and the reason, if any.

        A running job has no deadline.
        """
        for dependency in self._dependencies[change.name]:
            status = self.service(dependency.on)
            if not dependency.is_required or not self._unmet_reason(dependency):
                continue
            if self.is_waiting(dependency.on) or dependency.on in self._due:
                continue  # Its status is that of a version that is about to be replaced.
            if status is None or status.phase is Phase.REMOVING:
                expected = {item.name for item in self._summary.services if item.is_waiting}
                if dependency.on not in expected | self._absent:
                    return dependency.on, "it was removed"
                continue
            if reason := self._outage_reason(self._changes.get(dependency.on), status):
                return dependency.on, reason
        return None

    def _outage_reason(self, change: ServiceChange | None, status: ServiceView) -> Text:
        """Return a message if an unhealthy service has given up or missed its deadline, or ""."""
        if status.phase is Phase.GAVE_UP:
            return _problems(status) or "its tasks have exited"
        if any(problem.cause.is_data_lost for problem in status.problems):
            # The release is not at fault. The time limit starts again when the task is placed.
            return ""
        if not _has_deadline(status) or self._now_ns < self._deadline_at_ns(change, status):
            return ""
        if self._awaits_other_member(status):
            return ""
        limit_s = status.service.spec.update.healthy_deadline_ns / SECOND_NS
        goal = "ready" if self._unready_tasks(status) else "healthy"
        return f"not {goal} after {limit_s:g} s (" + (_problems(status) or "still starting") + ")"

    def _deadline_at_ns(self, change: ServiceChange | None, status: ServiceView) -> int:
        """Return the time by which a service must be healthy."""
        since_ns = change.since_ns if change is not None and change.since_ns else 0
        spec = status.service.spec
        # Scaling updates the current revision. New replicas get the full time to start.
        row = self._view.get(Revision, revision_id(status.service.id, status.service.revision))
        if row is not None and row.updated_at_ns > row.created_at_ns:
            since_ns = max(since_ns, row.updated_at_ns)
        # A task that was ready gets the full time to recover, however long the deploy has run.
        unready_at_ns = (
            max(task.ready_changed_at_ns, task.instance.changed_at_ns if task.instance else 0)
            for task in self._unready_tasks(status)
        )
        since_ns = max(since_ns, self._update.started_at_ns, self._resumed_at_ns)
        since_ns = max(since_ns, status.service.hold_ended_at_ns, *unready_at_ns)
        if status.service.is_updated:
            # So does a service that goes down after it has passed its monitor period.
            tasks = self._view.tasks_of_service(status.service.id)
            since_ns = max((since_ns, *map(_down_since_ns, tasks)))
        # A dependent starts only after the owners that are updated along with it.
        names = (name for name in self._groups.list_owners(spec.name) if name in self._changes)
        timeout_ns = sum(
            item.task.run.start_bound_ns + item.update.healthy_deadline_ns
            for item in (spec, *(self.specs[name] for name in names))
        )
        deadline_ns = self._timeline.add(since_ns, timeout_ns)
        # A task that became healthy in time may need longer to show that a restart loop has ended.
        steady_at_ns = (
            self._timeline.add(task.healthy_at_ns, task.steady_after_ns + _STEADY_MARGIN_NS)
            for task in self._view.tasks_of_service(status.service.id)
            if task.steady_after_ns and is_running(task)
            if task.healthy_at_ns is not None and task.healthy_at_ns < deadline_ns
        )
        return max((deadline_ns, *steady_at_ns))


def _down_since_ns(task: Task) -> int:
    """Return when a task's slot went down, or 0 if the task does not show that."""
    if task.healthy_at_ns is None:
        # The row of a removed predecessor is deleted. Failed attempts must not extend a deadline,
        # and a dependent gets a first attempt for each attempt of its owner.
        return 0 if task.attempt or task.owner_task_ids else task.created_at_ns
    if is_running(task) or unready_tasks([task]):
        return 0
    # A task that is stopping, unhealthy or of unknown health has not finished yet.
    return task.finished_at_ns or task.lost_at_ns or task.updated_at_ns


def _has_no_node(task: Task) -> bool:
    cause = task.status.cause
    return task.node_id is None and cause is not None and cause.code is ProblemCode.NO_NODE


def _has_deadline(status: ServiceView) -> bool:
    """Return whether a service must become healthy by a deadline.

    Jobs may run for as long as they need, and updates have separate deadlines.
    """
    is_changing = status.phase in (Phase.UPDATING, Phase.ROLLING_BACK) or status.service.holds
    return not status.is_converged and not is_changing and not status.service.spec.mode.is_job


def _problems(status: ServiceView) -> Text:
    return join_text("; ", map(problem_text, status.problems))


class MonitorOverlap:
    """The overlap of monitor periods at one point in a stack's update.

    A dependency can still fail during its monitor period. A change may start then only if the
    rollback that follows such a failure undoes it. Every other change waits for the monitor periods
    of all of its dependencies, including the indirect ones. The deploy itself completes only after
    the last monitor period, so everything that it prunes waits too.
    """

    def __init__(
        self, view: View, stack: Stack, update: StackUpdate, *, has_handover: bool
    ) -> None:
        self._view = view
        self._graph = DependencyGraph(stack.spec.dependencies)
        self._update = update
        self._has_handover = has_handover
        self._specs = by_name(stack.spec.services)
        self._changes = {change.name: change for change in update.services}

    def may_follow(self, status: ServiceView) -> bool:
        """Return whether only the monitor period of an update remains, and dependents may start.

        A service that cannot be restored could stay down, and its dependents could then not be
        restored either.
        """
        service, update = status.service, status.service.update
        if update is None or not _is_updating(service) or update.failed_slots or service.holds:
            return False
        if update.policy.failure_action is FailureAction.CONTINUE or update.canary is not None:
            return False
        tasks = [task for task in self._view.tasks_of_service(service.id) if task.is_wanted]
        return (
            all(task.revision == service.task_revision and is_running(task) for task in tasks)
            and len({task.slot for task in tasks}) >= max(status.desired, 1)
            and self._rolls_back
            and self._is_reversible(service.name)
        )

    def find_awaited(self, name: str, owners: Collection[str] = ()) -> str:
        """Return a dependency whose monitor period a service's change must wait for, or "".

        A service changes together with its `owners`.
        """
        unfinished = self._unfinished.keys() - owners
        upstream = unfinished and unfinished & self._graph.find_dependencies(name)
        if not upstream or ((is_reversible := self._is_reversible(name)) and self._rolls_back):
            return ""
        # A handover has its own order, in which a dependency may wait for its dependent.
        if is_reversible or self._has_handover:
            return min((other for other in upstream if self._unfinished[other]), default="")
        # An unchanged service in between meets its condition before these periods even begin.
        return min(upstream)

    @cached_property
    def _unfinished(self) -> dict[str, bool]:
        """For each update of a service that has not ended, whether its monitor period has begun."""
        unfinished = {}
        for service in filter(None, (self._view.named(Service, name) for name in self._changes)):
            # A canary may stay undecided for days, and holds back only its own dependents.
            if service.spec.mode.is_job or service.canary is not None:
                continue
            if _is_updating(service):
                unfinished[service.name] = any(
                    task.revision == service.task_revision and task.healthy_at_ns is not None
                    for task in self._view.tasks_of_service(service.id)
                )
            elif self._changes[service.name].is_waiting:
                unfinished[service.name] = False
        return unfinished

    @cached_property
    def _rolls_back(self) -> bool:
        """Whether a failure of any changed service is certain to roll the stack back."""
        specs = (self._specs[name] for name in self._changes if name in self._specs)
        return not (
            self._update.base_revision is None
            or self._update.keep_on_failure
            or any(spec.update.failure_action is FailureAction.PAUSE for spec in specs)
            # A handover can stop a service for good, or make a rollback impossible.
            or self._has_handover
        )

    def _is_reversible(self, name: str) -> bool:
        """Return whether restoring a service's spec undoes everything that its change does.

        Only its tasks show whether a service runs once, or has a volume that its image declares.
        """
        change, service = self._changes.get(name), self._view.named(Service, name)
        if change is None or change.before is None or service is None:
            return False
        tasks = tuple(self._view.tasks_of_service(service.id))
        if not tasks or any(task.status.written_file for task in tasks):
            return False
        return not any(
            spec.mode.is_job
            or spec.task.run.pre_start
            or has_writable_storage(spec, tasks)
            or (_may_run_once(spec) and not self._has_kept_running(service, tasks))
            for spec in (service.spec, self._specs.get(name, service.spec))
        )

    def _has_kept_running(self, service: Service, tasks: Collection[Task]) -> bool:
        """Return whether a service ran until this update, and has never run to completion."""
        if service.done_revision or any(task.status.state is TaskState.COMPLETE for task in tasks):
            return False
        return any(
            task.healthy_at_ns is not None
            and task.healthy_at_ns < self._update.started_at_ns
            and task.status.state in (TaskState.RUNNING, TaskState.SHUTDOWN)
            for task in tasks
        )


def _is_updating(service: Service) -> bool:
    is_active = service.update is not None and service.update.state is UpdateState.UPDATING
    return is_active and not (service.is_removing or service.is_stopped)


def _may_run_once(spec: ServiceSpec) -> bool:
    """Return whether a task of the spec may be done when it exits."""
    return spec.may_complete or spec.task.restart.condition is not RestartCondition.ANY


class GroupOrder:
    """Which members of a stack's groups wait for each other in an update.

    An owner's new task serves only together with its dependents, and may need their new versions.
    The members of a group therefore get their specs at the same time, and nodes start each
    dependent once its owners are healthy.
    """

    def __init__(self, view: View, stack: StackSpec, changed: Collection[str]) -> None:
        self._view = view
        self._stack = stack
        self._changed = changed
        self._groups = {name: g for g in find_groups(stack.services) for name in g.members}

    def list_owners(self, name: str) -> tuple[str, ...]:
        """Return the direct and indirect owners of a service."""
        group = self._groups.get(name)
        return () if group is None else group.find_owners(name)

    def is_left_to_nodes(self, dependency: Dependency) -> bool:
        """Return whether a dependency is on a member that is updated along with the service."""
        if self._is_waived(dependency):
            return True
        owners = self.list_owners(dependency.service)
        return dependency.on in owners and any(name in self._changed for name in owners)

    def list_companions(self, name: str) -> list[str]:
        """Return the changed members whose dependencies a service's change also waits for.

        This excludes the members that may in turn wait for the group, unless they are its owners.
        """
        group, owners = self._groups.get(name), self.list_owners(name)
        members = () if group is None else group.members
        changed = (other for other in members if other != name and other in self._changed)
        return [other for other in changed if other in owners or not self._awaits_group(other)]

    def _awaits_group(self, name: str) -> bool:
        group = self._groups[name]
        members = {member: group.find_owners(member) for member in (name, *self.list_owners(name))}
        return any(
            item.on in group.owners or group.root in self._graph.find_dependencies(item.on)
            for item in self._stack.dependencies
            if item.service in members and item.on not in members[item.service]
            if not self._is_waived(item)
        )

    def _is_waived(self, dependency: Dependency) -> bool:
        """Return whether a member would wait for another one, whose new version it keeps from
        getting a node with its current constraints.
        """
        group = self._groups.get(dependency.service)
        if group is None or dependency.on not in group.owners or dependency.on not in self._changed:
            return False
        row = self._view.named(Service, dependency.service)
        old = () if row is None else row.spec.task.placement.constraints
        specs = (spec for spec in self._stack.services if spec.name in group.owners)
        new = tuple(text for spec in specs for text in spec.task.placement.constraints)
        if set(old) <= set(new):
            return False
        return not any(are_met((*old, *new), node) for node in self._view.all(Node))

    @cached_property
    def _graph(self) -> DependencyGraph:
        """The dependencies, assuming that all members of a group wait for each other."""
        edges = (
            Dependency(service=service, on=on)
            for name, group in self._groups.items()
            for service, on in ((name, group.root), (group.root, name))
        )
        return DependencyGraph((*self._stack.dependencies, *edges))


def list_displaced(view: View, service: Service, pruned: Collection[str]) -> list[Service]:
    """Return the pruned dependents that must stop once another member of their group changes.

    They would follow their owner into its new namespaces, and keep the ports that the group's new
    version listens on. A handover decides for itself when its predecessor stops.
    """
    partners = list_partners(view, service)
    leaving = [row for row in partners if row.name in pruned and not row.list_successors()]
    needed = {owner_of(row.spec) for row in (service, *partners) if row.name not in pruned}
    return [row for row in leaving if owner_of(row.spec) and row.name not in needed]
