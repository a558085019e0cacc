"""Determines what to send a worker: the difference between what it should have and what it was
sent.

A worker keeps each of its tasks until the task's row is deleted, because the output of ended tasks
can still be read. Configs, secrets and logins are sent only to nodes with a wanted task that needs
them and hasn't ended.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain.base import Pairs, ServiceId, TaskId, encode, replace
from skep.domain.messages.session import (
    Assignment,
    AssignmentKind,
    AssignmentSet,
    FileDependency,
    FileKind,
    RegistryLogin,
)
from skep.domain.rows.objects import Object, Task
from skep.domain.rows.states import DesiredState
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.imagename import registry_of
from skep.domain.spec.service import PROCESS, TaskSpec
from skep.domain.spec.stopping import StopPolicy
from skep.manager.dispatcher.core.dependencies import Dependencies

# The size of one frame, which must not delay the heartbeats behind it. A single file may exceed it:
# a config can have 1,000 KB.
FRAME_ASSIGNMENTS = 50
FRAME_BYTES = 1024 * 1024
# An allowance for a task's row or a file's metadata, whose texts are limited.
ROW_BYTES = 2 * 1024

SpecKey = tuple[ServiceId, int]
"""Service and task revision: tasks with the same ones have the same spec."""


@dataclass(frozen=True)
class Needs:
    """The dependencies of a task: files by id, and the registries of its images, with the stack
    whose logins are used there."""

    files: tuple[tuple[str, FileKind], ...] = ()
    servers: tuple[str, ...] = ()
    stack: str = ""


def needs_of(spec: TaskSpec, stack: str) -> Needs:
    """The dependencies of a stack's tasks with this spec. All engines but processes pull images."""
    configs = [(use.id, FileKind.CONFIG) for use in spec.run.configs]
    secrets = [(use.id, FileKind.SECRET) for use in spec.run.secrets]
    images = (spec.run.image, *(step.image for step in per_replica(spec.run.pre_start)))
    found = map(registry_of, filter(None, images)) if spec.engine != PROCESS else ()
    servers = tuple(dict.fromkeys(filter(None, found)))
    return Needs((*configs, *secrets), servers, stack if servers else "")


def affects_worker(task: Task, old: Object | None) -> bool:
    """Whether a worker may have to be sent something because a row of one of its tasks has changed.
    That isn't so for most statuses, which the worker itself has reported."""
    return (
        not isinstance(old, Task)
        or task is old  # removed
        or task.node_id != old.node_id
        or task.desired_state is not old.desired_state
        or task.is_terminal is not old.is_terminal
        or task.volumes != old.volumes
        # It may be drained now.
        or not task.is_wanted
    )


@dataclass
class SentAssignments:
    """The assignments and files that were sent in one session. Only the desired state, retained
    volumes and stop policy of a task can change; files never do."""

    sequence: int = 0
    tasks: dict[TaskId, DesiredState] = field(default_factory=dict)
    files: set[str] = field(default_factory=set)
    logins: tuple[RegistryLogin, ...] = ()
    _volumes: dict[TaskId, Pairs] = field(default_factory=dict)
    _needs: dict[TaskId, Needs] = field(default_factory=dict)
    _policies: dict[SpecKey, StopPolicy | None] = field(default_factory=dict)

    def update(
        self, tasks: Iterable[Task], source: Dependencies, *, has_new_policies: bool = True
    ) -> list[AssignmentSet]:
        """The frames to send to a worker that should have these tasks: everything at first, then
        only changes. Empty if nothing has changed. `has_new_policies`: since the last time, a
        service may have been given another stop policy."""
        now = {task.id: task for task in tasks}
        changed = [
            task
            for task in now.values()
            if self.tasks.get(task.id) is not task.desired_state
            or (task.volumes and task.volumes != self._volumes.get(task.id))
        ]
        if has_new_policies:
            changed += self._with_new_policies(now, source)
        else:
            for task in changed:
                if _spec_key(task) not in self._policies:
                    self._policies[_spec_key(task)] = source.stop_policy(task)
            if len(self._policies) > len(now):
                # Some are of specs that no task has any more.
                used = {_spec_key(task) for task in now.values()}
                self._policies = {key: self._policies[key] for key in self._policies if key in used}
        removed = tuple(task_id for task_id in self.tasks if task_id not in now)
        for task_id in removed:
            del self.tasks[task_id]
            self._needs.pop(task_id, None)
            self._volumes.pop(task_id, None)
        self._volumes.update((task.id, task.volumes) for task in changed if task.volumes)
        self.tasks.update((task.id, task.desired_state) for task in changed)
        found = [each for task in changed if (each := source.assignment(task)) is not None]
        self._note_needs(found)
        files, files_removed, logins = self._dependencies(now, source)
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
        frames = list(_packed(frame, files, found))
        frames[0] = replace(
            frames[0],
            removed=removed,
            files_removed=files_removed,
            logins=() if is_unchanged else logins,
            has_logins=not is_unchanged,
        )
        return [*(replace(each, is_partial=True) for each in frames[:-1]), frames[-1]]

    def _note_needs(self, assignments: Iterable[Assignment]) -> None:
        by_spec: dict[SpecKey, Needs] = {}
        for assignment in assignments:
            key = _spec_key(assignment.task)
            if key not in by_spec:
                by_spec[key] = needs_of(assignment.spec.task, assignment.stack)
            if by_spec[key] != Needs():
                self._needs[assignment.task.id] = by_spec[key]

    def _with_new_policies(
        self, now: Mapping[TaskId, Task], source: Dependencies
    ) -> Iterator[Task]:
        """The other tasks whose service has a new stop policy."""
        one_of_each = {_spec_key(task): task for task in now.values() if not task.is_terminal}
        before = self._policies
        self._policies = {key: source.stop_policy(task) for key, task in one_of_each.items()}
        new = {key for key, policy in self._policies.items() if before.get(key, policy) != policy}
        for task in now.values() if new else ():
            is_known = self.tasks.get(task.id) is task.desired_state
            if is_known and not task.is_terminal and _spec_key(task) in new:
                yield task

    def _dependencies(
        self, now: Mapping[TaskId, Task], source: Dependencies
    ) -> tuple[list[FileDependency], tuple[str, ...], tuple[RegistryLogin, ...]]:
        """The files to send, the ids of files that are no longer needed, and all logins that are
        needed."""
        used: dict[str, FileKind] = {}
        servers: set[tuple[str, str]] = set()
        seen: set[tuple[SpecKey, str]] = set()
        for task_id, needs in self._needs.items():
            task = now[task_id]
            key = _spec_key(task), needs.stack
            if task.is_wanted and not task.is_terminal and key not in seen:
                seen.add(key)
                used.update(needs.files)
                servers.update((server, needs.stack) for server in needs.servers)
        lacking = [source.file(kind, id_) for id_, kind in used.items() if id_ not in self.files]
        files = [file for file in lacking if file is not None]
        removed = tuple(sorted(self.files - used.keys()))
        self.files = (self.files & used.keys()) | {file.id for file in files}
        found = (source.login(server, stack) for server, stack in sorted(servers))
        logins = dict.fromkeys(login for login in found if login is not None)
        return files, removed, tuple(logins)


def _spec_key(task: Task) -> SpecKey:
    return task.service_id, task.revision


def _packed(
    frame: AssignmentSet, files: Iterable[FileDependency], assignments: Iterable[Assignment]
) -> Iterator[AssignmentSet]:
    """Divides files and assignments among copies of the frame, within the limits; at least one."""
    part: tuple[list[FileDependency], list[Assignment]] = [], []
    size = 0
    sizes: dict[SpecKey, int] = {}
    items: list[FileDependency | Assignment] = [*files, *assignments]
    for each in items:
        if size >= FRAME_BYTES or len(part[1]) == FRAME_ASSIGNMENTS:
            yield replace(frame, files=tuple(part[0]), assignments=tuple(part[1]))
            part, size = ([], []), 0
        if isinstance(each, FileDependency):
            part[0].append(each)
            size += len(each.data) + ROW_BYTES
        else:
            key = _spec_key(each.task)
            if key not in sizes:
                sizes[key] = len(encode(each.spec)) + ROW_BYTES
            part[1].append(each)
            size += sizes[key]
    yield replace(frame, files=tuple(part[0]), assignments=tuple(part[1]))
