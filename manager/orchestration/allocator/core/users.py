"""Allocation of a cluster-wide user ID to each stack, for tasks that run without a container.

A deployer can create any number of stacks, so a stack's ID is released when its last service and
volume are removed. Stacks created by administrators keep their IDs, because they may own files
anywhere on the nodes.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterator

from skep.domain.base import ServiceId, replace
from skep.domain.rows.objects import (
    LAST_TASK_USER,
    TASK_UIDS,
    Object,
    Service,
    Task,
    TaskUser,
    Volume,
    task_user_id,
)
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import PROCESS
from skep.domain.spec.storage import SHARED
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of, stack_name


class UserAllocator:
    """Allocator for the user IDs of stacks within one transaction."""

    def __init__(self, view: View) -> None:
        self._view = view
        # Keyed by service and task revision. The value is 0 for container tasks.
        self._cache: dict[tuple[ServiceId, int], int] = {}

    def allocate(self, task: Task) -> Iterator[Object]:
        """Assign the stack's user ID to a pending task.

        Yields any newly created user rows, followed by the task.
        """
        if task.status.state is TaskState.PENDING:
            key = (task.service_id, task.revision)
            if key not in self._cache:
                self._cache[key] = yield from self._look_up(task)
            if uid := self._cache[key]:
                task = replace(task, uid=uid)
        yield task

    def _look_up(self, task: Task) -> Generator[TaskUser, None, int]:
        view = self._view
        spec = spec_of(view, task.service_id, task.revision)
        if spec is None or spec.task.engine != PROCESS:
            return 0
        service = view.get(Service, task.service_id)
        user_id = task_user_id(stack_name(view, service), task.service_name)
        user = view.get(TaskUser, user_id)
        if user is None:
            last = TaskUser(id=LAST_TASK_USER, uid=_next_uid(view))
            user = TaskUser(
                id=user_id, uid=last.uid, owner="" if service is None else service.owner
            )
            yield last
            yield user
        return user.uid


def _next_uid(view: View) -> int:
    last = view.get(TaskUser, LAST_TASK_USER)
    # After wrapping around, skip the IDs that are still in use.
    candidates = () if last is None else range(last.uid + 1, TASK_UIDS.stop)
    taken = {user.uid for user in view.all(TaskUser)}
    return next(uid for uid in itertools.chain(candidates, TASK_UIDS) if uid not in taken)


def unused_users(view: View) -> list[TaskUser]:
    """Return the users of deployer-owned stacks that have no services or volumes left."""
    candidates = {user.id: user for user in view.all(TaskUser) if user.owner}
    if not candidates:
        return []
    for service in view.all(Service):
        candidates.pop(task_user_id(stack_name(view, service), service.name), None)
    # There is no record of which standalone services have used a shared volume.
    owners = set()
    for volume in view.all(Volume):
        if volume.stack:
            candidates.pop(task_user_id(volume.stack, ""), None)
        elif volume.driver == SHARED:
            owners.add(volume.owner)
        for location in volume.ledger.bound:
            candidates.pop(task_user_id("", location.service_name), None)
    without_stack = task_user_id("", "")
    return [
        user
        for user in candidates.values()
        if not (user.owner in owners and user.id.startswith(without_stack))
    ]
