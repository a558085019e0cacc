"""Defers engine calls until configs, secrets and registry credentials are available.

These dependencies are held only in memory, so a restarted agent has none. Calls that may need them
are deferred until the leader's first complete assignment set arrives. Otherwise the calls would
fail, and tasks would be abandoned merely because the managers are unreachable.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import TaskId
from skep.domain.messages.session import Assignment, AssignmentKind, AssignmentSet
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import content_of
from skep.worker.core.events import Call, ForgetTask, StartCall, TaskEffect, UpdateDependencies


class DeferredCalls:
    """Engine calls that are waiting for configs, secrets or registry credentials.

    `is_complete` is set once a complete assignment set has arrived.
    """

    def __init__(self) -> None:
        self.is_complete = False
        self._has_any = False
        self._deferred: dict[TaskId, StartCall] = {}

    def update(self, change: AssignmentSet) -> list[UpdateDependencies]:
        """Process an assignment set, and return its dependency update, if any."""
        is_complete_set = change.kind is AssignmentKind.COMPLETE
        self.is_complete |= is_complete_set
        has_changes = bool(change.files or change.files_removed) or change.has_credentials
        if not has_changes and not (is_complete_set and self._has_any):
            return []
        self._has_any = True
        return [UpdateDependencies(change)]

    def filter_effects(self, effects: Iterable[TaskEffect]) -> list[TaskEffect]:
        """Defer the calls that need dependencies, and return the remaining effects."""
        ready: list[TaskEffect] = []
        for effect in effects:
            match effect:
                case StartCall(call, task) if not self.is_complete and _may_need_dependencies(
                    call, task
                ):
                    self._deferred[task.task.id] = effect
                    continue
                case StartCall(Call.STOP | Call.REMOVE, task):
                    # Stop and remove cancel a call in progress, so they cancel a deferred call too.
                    self._deferred.pop(task.task.id, None)
                case ForgetTask(task_id):
                    self._deferred.pop(task_id, None)
            ready.append(effect)
        return ready

    def release(self) -> list[StartCall]:
        """Release and return the deferred calls if the dependencies are complete."""
        if not self.is_complete:
            return []
        deferred, self._deferred = self._deferred, {}
        return list(deferred.values())

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests and the simulator call this after every step."""
        assert not (self.is_complete and self._deferred), list(self._deferred)


def _may_need_dependencies(call: Call, assignment: Assignment) -> bool:
    run = assignment.spec.task.run
    has_files = bool(run.configs or run.secrets or content_of(run.mounts))
    if call is Call.PREPARE:
        # Only the leader knows whether a registry requires credentials.
        return has_files or assignment.spec.task.engine != PROCESS
    return call in (Call.PRE_START, Call.START) and has_files
