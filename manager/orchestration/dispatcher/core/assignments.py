"""Computes the difference between a worker's desired and already sent assignments.

A worker retains each task until the task's row is deleted, so that the logs of terminated tasks
remain available. Configs, secrets and registry credentials are sent only to nodes with a desired,
non-terminal task that needs them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import Pairs, ServiceId, TaskId, encode, replace
from skep.domain.messages.session import (
    Assignment,
    AssignmentKind,
    AssignmentSet,
    FileDependency,
    FileKind,
    RegistryCredentials,
)
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.objects import AddressLease, Attachment, Object, Task
from skep.domain.rows.shipments import Shipment
from skep.domain.rows.states import DesiredState
from skep.domain.rows.stop_checks import StopCheckRequest
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.imagename import registry_of
from skep.domain.spec.service import PROCESS, TaskSpec
from skep.domain.spec.storage import content_of
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies, LiveSettings

# Limits on frame size, so that a frame does not delay the heartbeats queued behind it. A single
# file may exceed the limit, since a config can be up to 1,000 KB.
FRAME_ASSIGNMENTS = 50
FRAME_BYTES = 1024 * 1024
# Size estimate for a task row or a file's metadata. Their strings are bounded.
ROW_BYTES = 2 * 1024

SpecKey = tuple[ServiceId, int]
"""Service ID and task revision. Tasks with the same key have the same spec."""


@dataclass(frozen=True)
class TaskDependencies:
    """The configs, secrets and registries that a task depends on."""

    files: tuple[tuple[str, FileKind], ...] = ()
    """ID and kind of each config and secret."""
    servers: tuple[str, ...] = ()
    """Registries of the task's images."""
    stack: str = ""
    """Stack that provides the credentials for these registries."""


def task_dependencies(spec: TaskSpec, stack: str) -> TaskDependencies:
    """Return the dependencies of a stack's tasks with this spec.

    Every engine except the process engine pulls images.
    """
    configs = [(use.id, FileKind.CONFIG) for use in spec.run.configs]
    uses = (*spec.run.secrets, *content_of(spec.run.mounts))
    secrets = [(use.id, FileKind.SECRET) for use in uses]
    images = (spec.run.image, *(step.image for step in per_replica(spec.run.pre_start)))
    registries = map(registry_of, filter(None, images)) if spec.engine != PROCESS else ()
    servers = tuple(dict.fromkeys(filter(None, registries)))
    return TaskDependencies((*configs, *secrets), servers, stack if servers else "")


def affects_worker(task: Task, old: Object | None) -> bool:
    """Return whether a task change may need to be sent to the task's worker.

    Most status changes do not, because the worker itself reported them.
    """
    return (
        not isinstance(old, Task)
        or task is old  # removed
        or task.node_id != old.node_id
        or task.desired_state is not old.desired_state
        or task.is_terminal is not old.is_terminal
        or task.volumes != old.volumes
        or task.address_lease is not old.address_lease
        or task.attachments != old.attachments
        or task.kill_delay_ns != old.kill_delay_ns
        or task.stop_check != old.stop_check
        # The task may have drained by now.
        or not task.is_wanted
    )


@dataclass
class SentAssignments:
    """The assignments and files that have been sent in one session.

    Only a task's desired state, retained volumes, expected copies, shipments, addresses, kill
    delay, safe-to-stop request and `LiveSettings` can change. Files are immutable.
    """

    sequence: int = 0
    tasks: dict[TaskId, DesiredState] = field(default_factory=dict)
    files: set[str] = field(default_factory=set)
    logins: tuple[RegistryCredentials, ...] = ()
    has_new_copies: bool = False
    """Set when the node's copies, or the shipments to them, have changed since the last update."""
    _copies: dict[TaskId, tuple[ExpectedCopy, ...]] = field(default_factory=dict)
    _shipments: dict[TaskId, tuple[Shipment, ...]] = field(default_factory=dict)
    _volumes: dict[TaskId, Pairs] = field(default_factory=dict)
    _attachments: dict[TaskId, tuple[Attachment, ...]] = field(default_factory=dict)
    _provisional: set[TaskId] = field(default_factory=set)
    _with_kill_delay: set[TaskId] = field(default_factory=set)
    _stop_checks: dict[TaskId, StopCheckRequest | None] = field(default_factory=dict)
    _task_dependencies: dict[TaskId, TaskDependencies] = field(default_factory=dict)
    _policies: dict[SpecKey, LiveSettings] = field(default_factory=dict)

    def update(
        self, tasks: Iterable[Task], source: Dependencies, *, has_new_policies: bool = True
    ) -> list[AssignmentSet]:
        """Return the frames that bring a worker up to date, and record them as sent.

        Args:
            tasks: All tasks that the worker should have.
            source: Reader for assignments and their dependencies.
            has_new_policies: Whether `LiveSettings` may have changed since the last call.

        Returns:
            The complete set on the first call, and only changes after that. Empty if nothing has
                changed.
        """
        current = {task.id: task for task in tasks}
        changed = [
            task
            for task in current.values()
            if self.tasks.get(task.id) is not task.desired_state
            or (task.volumes and task.volumes != self._volumes.get(task.id))
            or (task.id in self._provisional and task.address_lease is not AddressLease.PROVISIONAL)
            or task.attachments != self._attachments.get(task.id, ())
            or (task.kill_delay_ns is not None and task.id not in self._with_kill_delay)
            or task.stop_check != self._stop_checks.get(task.id)
            or (self.has_new_copies and self._has_new_copies(task, source))
        ]
        self.has_new_copies = False
        if has_new_policies:
            changed += self._with_new_policies(current, source)
        else:
            for task in changed:
                if _spec_key(task) not in self._policies:
                    self._policies[_spec_key(task)] = source.live_settings(task)
            if len(self._policies) > len(current):
                # Drop the policies of specs that no task uses anymore.
                used = {_spec_key(task) for task in current.values()}
                self._policies = {key: self._policies[key] for key in self._policies if key in used}
        removed = tuple(task_id for task_id in self.tasks if task_id not in current)
        self._record_tasks(changed, removed)
        assignments = [item for task in changed if (item := source.assignment(task)) is not None]
        self._record_dependencies(assignments)
        files, files_removed, logins = self._dependencies(current, source)
        is_unchanged = logins == self.logins
        self.logins = logins
        if self.sequence and is_unchanged and not (changed or removed or files or files_removed):
            return []
        self.sequence += 1
        is_first = self.sequence == 1
        frame = AssignmentSet(
            kind=AssignmentKind.COMPLETE if is_first else AssignmentKind.INCREMENT,
            sequence=self.sequence,
        )
        # Files come before the assignments that need them, for workers that process frames one by
        # one.
        frames = list(_pack_frames(frame, files, assignments))
        frames[0] = replace(
            frames[0],
            removed=removed,
            files_removed=files_removed,
            credentials=() if is_unchanged else logins,
            has_credentials=not is_unchanged,
        )
        return [*(replace(item, is_partial=True) for item in frames[:-1]), frames[-1]]

    def _record_tasks(self, changed: Sequence[Task], removed: Sequence[TaskId]) -> None:
        for task_id in removed:
            del self.tasks[task_id]
            self._task_dependencies.pop(task_id, None)
            self._volumes.pop(task_id, None)
            self._copies.pop(task_id, None)
            self._shipments.pop(task_id, None)
            self._attachments.pop(task_id, None)
            self._stop_checks.pop(task_id, None)
        self._provisional.difference_update(removed, (task.id for task in changed))
        self._provisional.update(
            task.id for task in changed if task.address_lease is AddressLease.PROVISIONAL
        )
        self._with_kill_delay.difference_update(removed)
        self._with_kill_delay.update(task.id for task in changed if task.kill_delay_ns is not None)
        self._volumes.update((task.id, task.volumes) for task in changed if task.volumes)
        self._attachments.update((task.id, task.attachments) for task in changed)
        self.tasks.update((task.id, task.desired_state) for task in changed)
        for task in changed:
            if task.stop_check is not None or task.id in self._stop_checks:
                self._stop_checks[task.id] = task.stop_check

    def _has_new_copies(self, task: Task, source: Dependencies) -> bool:
        return not task.is_terminal and (
            source.copies(task) != self._copies.get(task.id, ())
            or source.shipments(task) != self._shipments.get(task.id, ())
        )

    def _record_dependencies(self, assignments: Iterable[Assignment]) -> None:
        by_spec: dict[SpecKey, TaskDependencies] = {}
        for assignment in assignments:
            if assignment.copies or assignment.task.id in self._copies:
                self._copies[assignment.task.id] = assignment.copies
            if assignment.shipments or assignment.task.id in self._shipments:
                self._shipments[assignment.task.id] = assignment.shipments
            key = _spec_key(assignment.task)
            if key not in by_spec:
                by_spec[key] = task_dependencies(assignment.spec.task, assignment.stack)
            if by_spec[key] != TaskDependencies():
                self._task_dependencies[assignment.task.id] = by_spec[key]

    def _with_new_policies(
        self, current: Mapping[TaskId, Task], source: Dependencies
    ) -> Iterator[Task]:
        """Yield the tasks for which only the `LiveSettings` have changed."""
        task_by_spec = {_spec_key(task): task for task in current.values() if not task.is_terminal}
        previous = self._policies
        self._policies = {key: source.live_settings(task) for key, task in task_by_spec.items()}
        new = {key for key, policy in self._policies.items() if previous.get(key, policy) != policy}
        for task in current.values() if new else ():
            is_sent = self.tasks.get(task.id) is task.desired_state
            if is_sent and not task.is_terminal and _spec_key(task) in new:
                yield task

    def _dependencies(
        self, current: Mapping[TaskId, Task], source: Dependencies
    ) -> tuple[list[FileDependency], tuple[str, ...], tuple[RegistryCredentials, ...]]:
        """Return the files to send, the IDs of obsolete files, and all required credentials."""
        used: dict[str, FileKind] = {}
        servers: set[tuple[str, str]] = set()
        seen: set[tuple[SpecKey, str]] = set()
        for task_id, needs in self._task_dependencies.items():
            task = current[task_id]
            key = _spec_key(task), needs.stack
            if task.is_wanted and not task.is_terminal and key not in seen:
                seen.add(key)
                used.update(needs.files)
                servers.update((server, needs.stack) for server in needs.servers)
        missing = [source.file(kind, id_) for id_, kind in used.items() if id_ not in self.files]
        files = [file for file in missing if file is not None]
        removed = tuple(sorted(self.files - used.keys()))
        self.files = (self.files & used.keys()) | {file.id for file in files}
        credentials = (source.login(server, stack) for server, stack in sorted(servers))
        logins = dict.fromkeys(login for login in credentials if login is not None)
        return files, removed, tuple(logins)


def _spec_key(task: Task) -> SpecKey:
    return task.service_id, task.revision


def _pack_frames(
    frame: AssignmentSet, files: Iterable[FileDependency], assignments: Iterable[Assignment]
) -> Iterator[AssignmentSet]:
    """Split files and assignments into copies of `frame` that do not exceed the size limits."""
    part: tuple[list[FileDependency], list[Assignment]] = [], []
    size = 0
    sizes: dict[SpecKey, int] = {}
    items: list[FileDependency | Assignment] = [*files, *assignments]
    for item in items:
        if size >= FRAME_BYTES or len(part[1]) == FRAME_ASSIGNMENTS:
            yield replace(frame, files=tuple(part[0]), assignments=tuple(part[1]))
            part, size = ([], []), 0
        if isinstance(item, FileDependency):
            part[0].append(item)
            size += len(item.data) + ROW_BYTES
        else:
            key = _spec_key(item.task)
            if key not in sizes:
                sizes[key] = len(encode(item.spec)) + ROW_BYTES
            part[1].append(item)
            size += sizes[key]
    yield replace(frame, files=tuple(part[0]), assignments=tuple(part[1]))
