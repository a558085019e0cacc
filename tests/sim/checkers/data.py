"""Checks that no storage gets a second writer, and that no data is lost without a user's consent.

No task may start without its slot's acknowledged writes, and Skep may not delete their last copy.

The ground truth comes from the machines: which processes are running and which directories they
have mounted. What is allowed comes from the operator's specs and requests. Neither depends on
Skep's storage model, on volume rows, or on the managers' view of a task.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from skep.domain.base import ServiceId, TaskId, lookup
from skep.domain.filesystems import MOUNTS_ATTRIBUTE
from skep.domain.messages.control import RemoveResponse, WatchAction
from skep.domain.messages.restores import RecoveryResult
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import IdempotencyRecord, Service, Task, Volume
from skep.domain.spec.service import Fencing, ServiceMode, ServiceSpec, UpdateOrder
from skep.domain.spec.storage import MountKind
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.volumes import Directory, Mounted

SECOND_WRITER = "second writer"
EMPTY_STORAGE = "silently empty storage"
LAST_COPY = "last copy deleted"
# Slot key for a single replica, regardless of its actual slot number.
_SINGLE = -1

_Holder = tuple[str, int, str]
"""Owner of data: a service's original name, a slot, and a mount's source or anonymous target."""


@dataclass(frozen=True)
class Process:
    """A task's process on a machine, with its directories."""

    machine: str
    assignment: Assignment
    mounts: Sequence[Mounted]

    @property
    def task(self) -> Task:
        return self.assignment.task

    @property
    def writable(self) -> list[Mounted]:
        return [mounted for mounted in self.mounts if not mounted.mount.is_read_only]


@dataclass
class _History:
    """A service's specs with their commit times. Time is measured in committed changes."""

    specs: list[tuple[int, ServiceSpec]] = field(default_factory=list)
    removed_at: float = math.inf
    unfenced_at: float = math.inf
    """When the service first had a spec that is not fenced by default."""

    def list_specs_since(self, time: int) -> list[ServiceSpec]:
        first = max(sum(at <= time for at, _ in self.specs) - 1, 0)
        return [spec for _, spec in self.specs[first:]]


class DataChecker:
    """Calls `fail` with a service name and a violation."""

    def __init__(self, fail: Callable[[str, str], None]) -> None:
        self.fail = fail
        self.on_discard: Callable[[str], None] = lambda _: None
        """Called with the name of each volume whose data the operator has given up."""
        self._now = 0
        self._generations = itertools.count(1)
        self._services: dict[ServiceId, _History] = {}
        self._created_at: dict[TaskId, int] = {}
        self._placed_at: dict[TaskId, int] = {}
        self._lost_at: dict[str, int] = {}
        self._given_up_at: dict[str, int] = {}
        self._original_names: dict[str, str] = {}
        self._movable: set[tuple[str, str]] = set()
        self._written: dict[_Holder, tuple[Directory, int]] = {}
        # By original name, when the oldest service that has run as a single replica was created.
        self._single_since: dict[str, int] = {}
        self._runs: set[str] = set()
        # The runs with an explicit command, which may share storage with any writer.
        self._explicit_runs: set[ServiceId] = set()
        self._filled: dict[tuple[str, str], tuple[Directory, int]] = {}

    # ------------------------------------------------------------------------- operator actions

    def note_rename(self, old: str, new: str) -> None:
        """Record that the operator intends service `new` to take over the data of `old`."""
        self._original_names[new] = self._original_name(old)

    def note_existing(self, service: str, directory: Directory) -> None:
        """Write data to a directory before Skep uses it. The service must start with that data."""
        generation = next(self._generations)
        directory.generations.add(generation)
        self._written[service, _SINGLE, directory.name] = directory, generation

    def note_lost(self, machine: str) -> None:
        """Record that a machine is considered lost, so its unfenced tasks may be replaced
        immediately.
        """
        self._lost_at[machine] = self._now

    def note_replaced(self, volume: str) -> None:
        """Record that the operator has put a backup or an archive in the place of a lost volume."""
        self._given_up_at[volume] = self._now

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Track a command that is applied for the first time."""
        # A command lists a new task last, even if a later write in it replaces the task's revision.
        replaced = {
            (change.row.id, change.old.task_revision): self._now
            for change in changes
            if isinstance(change.row, Service) and isinstance(change.old, Service)
            if change.row.task_revision != change.old.task_revision
        }
        for change in changes:
            self._now += 1
            row, is_gone = change.row, change.action is WatchAction.REMOVE
            match row:
                case Task():
                    created_at = replaced.get((row.service_id, row.revision), self._now)
                    self._created_at.setdefault(row.id, created_at)
                    if row.node_id is not None:
                        self._placed_at.setdefault(row.id, self._now)
                case Service():
                    self._follow_service(row, tables)
                case Node() if is_gone or row.state is NodeState.DOWN:
                    self.note_lost(row.id)
                case Volume() if is_gone and (row.is_expired or row.is_from_preview):
                    self._give_up(row.name)
                case IdempotencyRecord() if not is_gone:
                    self._follow_request(row)

    def _follow_service(self, service: Service, tables: Tables) -> None:
        history, spec = self._services.setdefault(service.id, _History()), service.spec
        if service.one_off is not None:
            self._runs.add(service.name)
            origin = tables.get(Service, service.one_off.origin.service_id)
            if origin and not history.specs and _get_command(origin.spec) != _get_command(spec):
                self._explicit_runs.add(service.id)
        if service.is_removing:
            history.removed_at = min(history.removed_at, self._now)
        if history.specs and history.specs[-1][1] == spec:
            return
        history.specs.append((self._now, spec))
        mounts = spec.task.run.mounts
        opts_out = spec.fencing is Fencing.KEEP or spec.update.order is UpdateOrder.START_FIRST
        # Managers cannot know that a path is on a network file system until a node reports it.
        is_unknown = any(mount.kind is MountKind.BIND for mount in mounts) and not any(
            lookup(node.description.attributes, MOUNTS_ATTRIBUTE) for node in tables.all(Node)
        )
        if opts_out or is_unknown or not _is_single(spec):
            history.unfenced_at = min(history.unfenced_at, self._now)
        name = self._original_name(service.name)
        self._movable.update((name, mount.target) for mount in mounts if mount.is_movable)

    def _follow_request(self, request: IdempotencyRecord) -> None:
        """Track volume removals and recoveries, which are the only ways to discard data."""
        method = request.method.rpartition("/")[2]
        if method == "RemoveVolume":
            self._give_up(msgspec.msgpack.decode(request.response, type=RemoveResponse).name)
        elif method == "RecoverVolume":
            result = msgspec.msgpack.decode(request.response, type=RecoveryResult)
            restore = result.operation.restore if result.operation else None
            restored = {part.volume for part in restore.parts if part.backup_id} if restore else ()
            for name in (name for name in result.volumes if name not in restored):
                self._give_up(name)

    def _give_up(self, name: str) -> None:
        self.on_discard(name)
        self._given_up_at[name] = self._now
        self._written = {key: at for key, at in self._written.items() if at[0].name != name}
        self._filled = {key: at for key, at in self._filled.items() if at[0].name != name}

    # --------------------------------------------------------------------------- machine events

    def started(self, new: Process, running: Iterable[Process]) -> None:
        """Check a starting process against the `running` processes, and simulate its writes."""
        for old in running:
            if what := self._find_conflict(new, old):
                self.fail(
                    new.task.service_name,
                    f"{SECOND_WRITER}: {new.task.name} ({new.task.id}) starts on {new.machine} "
                    f"while {old.task.name} ({old.task.id}) on {old.machine} has {what}",
                )
        is_single = all(map(_is_single, self._list_specs_of(new.task)))
        if is_single:
            name, at = self._original_name(new.task.service_name), self._service_created_at(new)
            self._single_since.setdefault(name, at)
        for mounted in new.mounts:
            self._check_data(new, mounted, is_single=is_single)
        self.write(new, is_single=is_single)

    def deleted(self, directory: Directory, remaining: Iterable[Directory]) -> None:
        """Check that Skep has not deleted the only directory with a slot's last write.

        The volumes that only one-off runs write to, such as those of verifications, are temporary.
        """
        needed = {
            generation: service
            for (service, _, _), (_, generation) in self._written.items()
            if generation in directory.generations and service not in self._runs
        }
        for other in remaining if needed else ():
            needed = {key: name for key, name in needed.items() if key not in other.generations}
        for service in sorted(set(needed.values())):
            self.fail(service, f"{LAST_COPY}: {directory} had the only copy of data of {service}")

    def is_given_up(self, process: Process, directory: Directory) -> bool:
        """Return whether a process on a lost machine uses data that the operator has given up.

        Nothing can stop that process, and its further writes are given up with the earlier ones.
        """
        lost_at = self._lost_at.get(process.machine, 0)
        given_up_at = self._given_up_at.get(directory.name, 0)
        return self._placed_at.get(process.task.id, math.inf) < min(lost_at, given_up_at)

    def write(self, process: Process, *, is_single: bool) -> None:
        """Simulate writes that the process's successors must find.

        Anonymous volumes hold such data only if they have belonged to a single replica.
        """
        spec = process.assignment.spec
        for mounted in process.writable:
            if self.is_given_up(process, mounted.directory) or _is_unverifiable(process, mounted):
                continue
            written = mounted.directory, next(self._generations)
            mounted.directory.generations.add(written[1])
            if not spec.mode.is_counted or self._is_movable(process, mounted):
                continue
            holder = self._holder(process, mounted, process.task.slot)
            is_retained = is_single or holder in self._written
            if mounted.source or (is_retained and not self._is_scratch(process, mounted)):
                if is_single and not mounted.source:
                    # An anonymous volume belongs to one slot at a time, whose number may change.
                    entries = self._written.items()
                    self._written = {k: at for k, at in entries if at[0] is not mounted.directory}
                self._written[holder] = written
                if is_single:
                    self._written[self._holder(process, mounted, _SINGLE)] = written
            if mounted.source and process.assignment.stack and is_single:
                self._filled[process.assignment.stack, mounted.source] = written

    def _check_data(self, process: Process, mounted: Mounted, *, is_single: bool) -> None:
        """Check that a task sees its slot's last write, or for a reader, its stack's last write."""
        if self._is_scratch(process, mounted) or self._is_movable(process, mounted):
            return
        if self.is_given_up(process, mounted.directory):
            return
        expected = self._written.get(self._holder(process, mounted, process.task.slot))
        if is_single:
            expected = self._written.get(self._holder(process, mounted, _SINGLE), expected)
        if expected is None and mounted.mount.is_read_only:
            expected = self._filled.get((process.assignment.stack, mounted.source))
        if expected is not None and expected[1] not in mounted.directory.generations:
            self.fail(
                process.task.service_name,
                f"{EMPTY_STORAGE}: {process.task.name} ({process.task.id}) starts with "
                f"{mounted.directory}, which is missing the data written to {expected[0]}",
            )

    def _is_scratch(self, process: Process, mounted: Mounted) -> bool:
        """Return whether an anonymous volume is declared scratch, or predates the retained ones.

        A renamed service with several replicas may still run after its successor is scaled to one.
        If that rename is undone, it keeps its own volumes.
        """
        since = self._single_since.get(self._original_name(process.task.service_name), 0)
        is_earlier = self._service_created_at(process) < since
        return not mounted.source and (process.assignment.spec.task.scratch_volumes or is_earlier)

    def _service_created_at(self, process: Process) -> int:
        return self._services[process.task.service_id].specs[0][0]

    def _find_conflict(self, new: Process, old: Process) -> str:
        """Return what `old` holds that `new` must not use concurrently, or "" if nothing."""
        if not self._replaces(new, old):
            return ""
        orders = {spec.update.order for spec in self._list_specs_of(new.task)}
        if UpdateOrder.START_FIRST in orders:
            return ""
        created_at = self._created_at[old.task.id]
        was_lost = new.machine != old.machine and self._lost_at.get(old.machine, 0) >= created_at
        # A task that was lost before it started may start on its return, next to its replacement.
        new_at = self._created_at[new.task.id]
        is_late = new_at < created_at and self._lost_at.get(new.machine, 0) >= new_at
        is_exclusive = new.assignment.spec.task.is_exclusive
        was_lost |= is_late and new.machine != old.machine and not is_exclusive
        is_fenced = old.assignment.spec.task.is_exclusive
        for directory in _list_common(new, old):
            is_fenced |= created_at < self._services[old.task.service_id].unfenced_at
            if is_fenced or not was_lost:
                return str(directory)
        is_same_slot = (new.task.service_id, new.task.slot) == (old.task.service_id, old.task.slot)
        is_stop_first = is_same_slot and orders == {UpdateOrder.STOP_FIRST}
        return "its stop-first slot" if is_stop_first and not was_lost else ""

    def _replaces(self, new: Process, old: Process) -> bool:
        """Return whether `new` replaces `old`. Replicas and coexisting services may share
        storage.
        """
        new_task, old_task = new.task, old.task
        is_same = new_task.service_id == old_task.service_id
        if is_same and new_task.run_slot == old_task.run_slot:
            return True
        if is_same:
            first = self._services[new_task.service_id].specs[0][1]
            has_same_mounts = first.task.run.mounts == new.assignment.spec.task.run.mounts
            was_single = _is_single(first) and first.replicas == 1 and not first.has_members
            return (was_single and has_same_mounts) or all(
                map(_is_single, self._list_specs_of(new_task))
            )
        if self._original_name(new_task.service_name) == self._original_name(old_task.service_name):
            return True
        if {new_task.service_id, old_task.service_id} & self._explicit_runs:
            return False
        return self._services[old_task.service_id].removed_at < self._service_created_at(new)

    def _list_specs_of(self, task: Task) -> list[ServiceSpec]:
        """Return the specs that a task's service has had since the task was created."""
        return self._services[task.service_id].list_specs_since(self._created_at[task.id])

    def _holder(self, process: Process, mounted: Mounted, slot: int) -> _Holder:
        what = mounted.source or f"anonymous {mounted.mount.target}"
        return self._original_name(process.task.service_name), slot, what

    def _is_movable(self, process: Process, mounted: Mounted) -> bool:
        name = self._original_name(process.task.service_name)
        return (name, mounted.mount.target) in self._movable

    def _original_name(self, name: str) -> str:
        return self._original_names.get(name, name)


def _is_unverifiable(process: Process, mounted: Mounted) -> bool:
    """Return whether a task writes below a missing disk, to a host path that no deploy has checked.

    The path's first writer may; see "Host paths" in docs/reference/limitations.md. Any later task
    has already failed the check for its predecessor's data.
    """
    checked = (row.path for row in process.assignment.host_paths)
    return mounted.directory.is_mount_point and mounted.mount.source not in checked


def _get_command(spec: ServiceSpec) -> tuple[str, ...]:
    return *spec.task.run.command, *spec.task.run.args


def _is_single(spec: ServiceSpec) -> bool:
    return spec.mode is ServiceMode.REPLICATED and spec.replicas <= 1


def _list_common(new: Process, old: Process) -> Iterator[Directory]:
    """Yield the directories that both processes can write to."""
    old_directories = [mounted.directory for mounted in old.writable]
    return (mounted.directory for mounted in new.writable if mounted.directory in old_directories)
