"""Decides which changes of a deploy may start while a dependency's new tasks are still monitored.

A dependency can still fail during its monitor period. A change may start then only if the rollback
that follows such a failure undoes it. Every other change waits for the monitor periods of all of
its dependencies, including the indirect ones. The deploy itself completes only after the last
monitor period, so everything that it prunes waits too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cached_property

from skep.domain.messages.control import ServiceView
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.order import DependencyGraph
from skep.domain.spec.service import FailureAction, RestartCondition, ServiceSpec
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import is_running


class MonitorOverlap:
    """The overlap of monitor periods at one point in a stack's update."""

    def __init__(
        self, view: View, stack: Stack, update: StackUpdate, specs: Mapping[str, ServiceSpec]
    ) -> None:
        self._view = view
        self._stack = stack
        self._update = update
        self._specs = specs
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
        unfinished = (self._monitored | self._upcoming).difference(owners)
        if not (upstream := unfinished and unfinished & self._graph.find_dependencies(name)):
            return ""
        if not self._is_reversible(name):
            # An unchanged service in between meets its condition before these periods even begin.
            return min(upstream)
        return "" if self._rolls_back else min(upstream & self._monitored, default="")

    @cached_property
    def _graph(self) -> DependencyGraph:
        return DependencyGraph(self._stack.spec.dependencies)

    @cached_property
    def _monitored(self) -> frozenset[str]:
        """The changed services that have had a healthy new task, and may still fail."""
        services = (self._view.named(Service, name) for name in self._changes)
        return frozenset(
            service.name
            for service in services
            # A canary may stay undecided for days, and holds back only its own dependents.
            if service is not None and _is_updating(service) and service.canary is None
            if any(
                task.revision == service.task_revision and task.healthy_at_ns is not None
                for task in self._view.tasks_of_service(service.id)
            )
        )

    @cached_property
    def _upcoming(self) -> frozenset[str]:
        """The existing services whose updates have not ended, including those that still wait.

        A handover has its own order, in which a dependency may wait for its dependent.
        """
        if self._has_handover:
            return frozenset()
        services = (self._view.named(Service, name) for name in self._changes)
        return frozenset(
            service.name
            for service in services
            if service is not None and not service.spec.mode.is_job and service.canary is None
            if self._changes[service.name].is_waiting or _is_updating(service)
        )

    @cached_property
    def _has_handover(self) -> bool:
        rows = self._view.all(Service)
        return any(row.handover and row.stack_id == self._stack.id for row in rows)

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
