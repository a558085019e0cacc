"""The order in which the services of a stack change, by `StackSpec.dependencies`.

A dependency is a gate that a release passes once: before its first task is created. Tasks that are
replaced, moved or added later wait for nothing, and a closed gate stops nothing: until it opens,
the service is as it was.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ServiceView
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Phase, ProblemCode
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import ServiceChange, StackUpdate, UpdateState
from skep.domain.spec.order import Condition, Dependency, optional
from skep.domain.spec.service import ServiceSpec
from skep.explain.state import problems
from skep.manager.resources.core.status import service_view
from skep.manager.services.revisions import needs_new_tasks
from skep.manager.store.core.tables import View

_NEEDS = {
    Condition.STARTED: "to start",
    Condition.HEALTHY: "to be healthy",
    Condition.COMPLETED: "to complete",
}
# A new service may crash until another one is there that isn't named as a dependency.
LOOP_LIMIT_NS = 60 * SECOND_NS
# Most programs that can't work at all end sooner.
NEW_SERVICE_NS = SECOND_NS
_FAILED = (Phase.PAUSED, Phase.ROLLING_BACK, Phase.ROLLED_BACK, Phase.ROLLBACK_PAUSED)


class Progress:
    """How far the services of a stack are at one time, for its update."""

    def __init__(self, view: View, stack: Stack, update: StackUpdate, now_ns: int) -> None:
        self._view = view
        self._now_ns = now_ns
        self._update = update
        self._optional = optional(stack.spec.dependencies)
        self._needs: dict[str, list[Dependency]] = {}
        self._needed_by: dict[str, list[Dependency]] = {}
        for dependency in stack.spec.dependencies:
            self._needs.setdefault(dependency.service, []).append(dependency)
            self._needed_by.setdefault(dependency.on, []).append(dependency)
        self.specs: Mapping[str, ServiceSpec] = {each.name: each for each in stack.spec.services}
        self._changes = {change.name: change for change in update.services}
        self._seen: dict[str, ServiceView | None] = {}
        # These read all tasks of a service, on which hundreds of others may depend.
        self._closed_gates: dict[tuple[str, Condition, bool], str] = {}
        self._proven: dict[str, int] = {}

    def service(self, name: str) -> ServiceView | None:
        """A service of the stack; None while it doesn't exist."""
        if name not in self._seen:
            row = self._view.named(Service, name)
            self._seen[name] = None if row is None else service_view(self._view, row)
        return self._seen[name]

    def forget(self, name: str) -> None:
        """Read a service again, since it was changed."""
        self._seen.pop(name, None)
        self._closed_gates.clear()
        self._proven.pop(name, None)

    # ---------------------------------------------------------------------------- one change

    def obstacle(self, change: ServiceChange, old: ServiceSpec | None) -> str:
        """The reason why a service has to wait; "" if its change may begin. `old` is its spec
        before that."""
        is_same = old is not None and not needs_new_tasks(old, self.specs[change.name])
        if is_same and not change.is_restarted:
            # More replicas, or other labels, of a release that has passed its gates.
            return ""
        for dependency in self._of(change.name):
            if why := self._closed(dependency):
                return why
        return ""

    def is_done(self, change: ServiceChange) -> bool:
        """Whether nothing is left to do about a service, or nothing that others need."""
        found = self.service(change.name)
        if found is None or change.is_waiting:
            return not change.is_waiting
        if self._is_dropped(change):
            return True
        if self._is_well(found):
            return self._proven_ns(change, found) <= self._now_ns
        may_fail = change.is_retained or self.is_optional(change.name)
        return may_fail and bool(self._why_failed(change, found))

    def retained_failure(self, change: ServiceChange) -> str:
        """Why a service that the rollback leaves on its new version has failed; "" if it hasn't."""
        view = self.service(change.name)
        return self._why_failed(change, view) if change.is_retained and view else ""

    def _proven_ns(self, change: ServiceChange, found: ServiceView) -> int:
        """When a new service has run for long enough to count as well; 0 for others."""
        if change.before is not None or found.service.spec.mode.is_job:
            return 0
        name = found.service.name
        if name not in self._proven:
            tasks = self._view.tasks_of_service(found.service.id)
            since_ns = [task.healthy_ns or 0 for task in tasks if not task.is_terminal]
            self._proven[name] = max(since_ns) + NEW_SERVICE_NS if since_ns else 0
        return self._proven[name]

    def failure(self) -> tuple[str, str] | None:
        """The service that the update fails with, and why; None while it may succeed. Services that
        others can do without don't count."""
        for change in self._update.services:
            found = self.service(change.name)
            is_free = self.is_optional(change.name) or self._is_dropped(change)
            if change.is_waiting or found is None or is_free:
                continue
            if why := self._why_failed(change, found):
                return change.name, why
        waiting = (change for change in self._update.services if change.is_waiting)
        return next(filter(None, map(self._waits_in_vain, waiting)), None)

    def _is_dropped(self, change: ServiceChange) -> bool:
        """Whether an earlier update has left a service unfinished that the stack no longer
        names."""
        return self._update.state is UpdateState.UPDATING and change.name not in self.specs

    def _why_failed(self, change: ServiceChange, found: ServiceView) -> str:
        update = found.service.update
        if self._is_well(found):
            is_taken_back = found.service.is_rolled_back
            return update.reason or update.message if is_taken_back and update else ""
        if found.phase in _FAILED and update is not None and not update.is_requested:
            return update.reason or update.message
        if found.phase is Phase.GAVE_UP:
            return _problems(found) or "its tasks have ended"
        if change.before is None and self._is_looping(change, found):
            return _problems(found)
        return self._lateness(change, found)

    def _is_looping(self, change: ServiceChange, found: ServiceView) -> bool:
        """Whether the tasks of a new service have ended again and again for long enough. One for
        which others wait, or that has a health check, has until its deadline."""
        is_awaited = any(
            each.is_required and self._is_waiting(each.service)
            for each in self._needed_by.get(change.name, ())
        )
        has_restarts = any(problem.restarts for problem in found.problems)
        is_free = found.service.spec.task.run.health is None and not is_awaited
        return is_free and has_restarts and self._now_ns >= change.since_ns + LOOP_LIMIT_NS

    def _is_waiting(self, name: str) -> bool:
        change = self._changes.get(name)
        return change is not None and change.is_waiting

    def stuck(self, change: ServiceChange) -> str:
        """Why a service that is taken back doesn't get there; "" if it may."""
        found = self.service(change.name)
        if found is None or self.is_done(change):
            return change.message if change.is_waiting else ""
        if found.phase in (Phase.ROLLBACK_PAUSED, Phase.GAVE_UP):
            return _problems(found) or "its rollback is paused"
        return self._lateness(change, found)

    def _is_well(self, found: ServiceView) -> bool:
        """Whether a service runs as specified, but for slots that no node suits."""
        if found.is_converged or _is_updated(found):
            return True
        if found.phase is not Phase.STARTING or not found.running:
            return False
        tasks = self._view.tasks_of_service(found.service.id)
        late = [
            task for task in tasks if task.is_wanted and task.status.state is not TaskState.RUNNING
        ]
        return bool(late) and all(map(_has_no_node, late))

    def is_optional(self, name: str) -> bool:
        """Whether others depend on a service, and all of them can do without it."""
        return name in self._optional

    def next_ns(self, changes: Sequence[ServiceChange]) -> int | None:
        """When a deadline of these changes ends next."""
        ends = []
        for change in changes:
            for name in (change.name, *(each.on for each in self._of(change.name))):
                found, of = self.service(name), self._changes.get(name, change)
                if found is not None and _has_deadline(found):
                    ends.append(self._ends_ns(of, found))
                elif found is not None:
                    ends.append(self._proven_ns(of, found))
        return min((at for at in ends if at > self._now_ns), default=None)

    # ---------------------------------------------------------------------------- one gate

    def _of(self, name: str) -> list[Dependency]:
        return self._needs.get(name, [])

    def _closed(self, dependency: Dependency) -> str:
        """The reason why a dependency is closed; "" once it is met, or can be done without."""
        gate = dependency.on, dependency.condition, dependency.is_required
        if gate not in self._closed_gates:
            self._closed_gates[gate] = self._explain_gate(dependency)
        return self._closed_gates[gate]

    def _explain_gate(self, dependency: Dependency) -> str:
        on, condition = dependency.on, dependency.condition
        words = f"waits for {on} {_NEEDS[condition]}"
        change, found = self._changes.get(on), self.service(on)
        if change is not None and change.is_waiting:
            return words
        if found is None:
            return words if on in self.specs and dependency.is_required else ""
        if self._is_met(found, condition, is_changed=change is not None):
            return ""
        is_lost = found.phase in (*_FAILED, Phase.GAVE_UP) or bool(self._lateness(change, found))
        return "" if is_lost and not dependency.is_required else words

    def _is_met(self, found: ServiceView, condition: Condition, *, is_changed: bool) -> bool:
        if found.service.spec.mode.is_job:
            if condition is Condition.COMPLETED:
                return found.phase is Phase.COMPLETED
            return found.phase is Phase.COMPLETED or found.running > 0
        if condition is Condition.COMPLETED:
            return found.phase is Phase.COMPLETED
        if is_changed and found.service.update is not None:
            return self._is_well(found)
        if self._is_well(found):
            return True  # Perhaps without any replica.
        if condition is Condition.HEALTHY:
            return not is_changed and found.running > 0
        return found.running > 0 or self._has_started(found)

    def _has_started(self, found: ServiceView) -> bool:
        """Whether a program runs whose health is tested, since its `post_start` is over."""
        tasks = self._view.tasks_of_service(found.service.id)
        return any(
            task.is_wanted
            and task.status.state is TaskState.STARTING
            and task.status.start_bound_ns
            for task in tasks
        )

    # ---------------------------------------------------------------------------- deadlines

    def _waits_in_vain(self, change: ServiceChange) -> tuple[str, str] | None:
        """The service that a waiting one needs and won't get, and why. A job is waited for as long
        as it runs."""
        for dependency in self._of(change.name):
            found, of = self.service(dependency.on), self._changes.get(dependency.on)
            if not dependency.is_required or not self._closed(dependency):
                continue
            if found is None or found.phase is Phase.REMOVING:
                if not self._is_waiting(dependency.on):
                    return dependency.on, "it was removed"
                continue
            if found.phase is Phase.GAVE_UP:
                return dependency.on, _problems(found) or "its tasks have ended"
            if why := self._lateness(of, found):
                return dependency.on, why
        return None

    def _lateness(self, change: ServiceChange | None, found: ServiceView) -> str:
        """Why a service that isn't well has had enough time; "" if it hasn't."""
        if not _has_deadline(found) or self._now_ns < self._ends_ns(change, found):
            return ""
        limit_s = found.service.spec.update.healthy_deadline_ns / SECOND_NS
        return f"not healthy after {limit_s:g} s ({_problems(found) or 'it still starts'})"

    def _ends_ns(self, change: ServiceChange | None, found: ServiceView) -> int:
        """When a service must be healthy."""
        since_ns = change.since_ns if change is not None and change.since_ns else 0
        health, spec = found.service.spec.task.run.health, found.service.spec
        start_ns = 0 if health is None else health.start_bound_ns
        since_ns = max(since_ns, self._update.started_ns)
        return since_ns + start_ns + spec.update.healthy_deadline_ns


def _has_no_node(task: Task) -> bool:
    cause = task.status.cause
    return task.node_id is None and cause is not None and cause.code is ProblemCode.NO_NODE


def _is_updated(found: ServiceView) -> bool:
    """Whether the update to the service's present spec is over. Slots that it was allowed to leave
    out may still fail."""
    update, service = found.service.update, found.service
    return (
        update is not None
        and update.state is UpdateState.COMPLETED
        and update.revision == service.revision
    )


def _has_deadline(found: ServiceView) -> bool:
    """Whether a service has to become healthy in time. A job may run for as long as it needs, and
    an update has deadlines of its own."""
    is_changing = found.phase in (Phase.UPDATING, Phase.ROLLING_BACK)
    return not found.is_converged and not is_changing and not found.service.spec.mode.is_job


def _problems(found: ServiceView) -> str:
    return "; ".join(problems(found))
