"""Checks configs, secrets, registry credentials and volumes against committed state, worker memory,
and disk writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from skep.domain.base import NodeId, TaskId
from skep.domain.messages.control import WatchAction
from skep.domain.messages.restores import RecoveryResult
from skep.domain.rows.moves import VolumeMove
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import (
    Config,
    IdempotencyRecord,
    Registry,
    Revision,
    Secret,
    Service,
    Task,
    TaskRole,
    Volume,
    revision_id,
)
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.stacks import Stack
from skep.domain.spec.imagename import registry_of
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.spec.storage import Mount
from skep.domain.storage import storage_of
from skep.domain.volumes import is_node_local
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import KINDS, Tables
from skep.manager.orchestration.dispatcher.core.liveness import PERIOD_S
from skep.worker.core.session import MAX_BACKOFF_S, MISSED_LIMIT, REGISTER_DEADLINE_S
from skep.worker.engine.dependencies import Dependencies
from tests.sim.checkers.traffic import SETTLED_S
from tests.sim.cluster.operator_storage import SECRET_MARKER, used_files
from tests.support.ledger import check_ledger

# How long a worker that can reach all managers may hold an object that no task needs. Its stream
# may have just broken undetected. It then searches for the leader, in the worst case after the
# maximum backoff and one failed attempt.
HELD_S = (MISSED_LIMIT + 1) * PERIOD_S + MAX_BACKOFF_S + REGISTER_DEADLINE_S + SETTLED_S

Slot = tuple[str, int]
"""A service name and a slot number."""


class StorageChecker:
    """Tracks all objects, the tasks that need them, and the locations of volumes."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._contents: dict[str, bytes] = {}
        self._specs: dict[str, ServiceSpec] = {}
        self._needs: dict[NodeId, dict[TaskId, frozenset[str]]] = {}
        self._ever_needed: dict[NodeId, set[str]] = {}
        self._idle_since: dict[tuple[NodeId, str], float] = {}
        self._homes: dict[str, dict[Slot, NodeId]] = {}
        # IDs of the volumes that tasks were placed for, and that nodes have on disk.
        self._volumes: dict[tuple[TaskId, str], str] = {}
        self._on_disk: dict[tuple[NodeId, str], str] = {}

    # -------------------------------------------------------------------------- committed state

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check a command that is applied for the first time."""
        for change in changes:
            row, is_gone = change.row, change.action is WatchAction.REMOVE
            match row:
                case Revision():
                    self._specs[row.id] = row.spec
                case Config() | Secret() | Volume() if is_gone:
                    self._check_unused(row, tables)
                    self._homes.pop(row.name, None)
                case Volume() if isinstance(change.old, Volume):
                    check_ledger(row)
                    self._loss_resolved(change.old, row)
                    self._adopted(change.old, row)
                case Config() | Secret():
                    if self._contents.setdefault(row.id, row.spec.data) != row.spec.data:
                        self._fail(
                            f"{KINDS[type(row)]} {row.name} has different content than before"
                        )
                case IdempotencyRecord() if row.method.endswith("/RecoverVolume") and not is_gone:
                    self._recovered(
                        msgspec.msgpack.decode(row.response, type=RecoveryResult), tables
                    )
                case Service() if row.heirs != getattr(change.old, "heirs", ()):
                    self._renamed(row, tables)
                case Operation() if row.move:
                    self._moved(row.move, getattr(change.old, "phase", None), row.phase)
                case Node() if is_gone:
                    self._node_removed(row.id, tables)
                case Task():
                    self._task(change, row, tables, is_gone=is_gone)

    def _task(self, change: Change, task: Task, tables: Tables, *, is_gone: bool) -> None:
        spec = self._spec(task)
        if task.node_id is None or spec is None or spec.task.engine != DOCKER:
            return
        old = change.old
        if not is_gone and not (isinstance(old, Task) and old.node_id is not None):
            if task.role is not TaskRole.TRIAL:
                self._placed(task, task.node_id, spec)
            for mount in _list_local_volumes(spec):
                if row := tables.named(Volume, _name_for(mount, task)):
                    self._volumes[task.id, row.name] = row.id
        needs = self._needs.setdefault(task.node_id, {})
        if is_gone or task.is_terminal or not task.is_wanted:
            needs.pop(task.id, None)
            return
        needs[task.id] = used_files(spec.task.run) | {registry_of(spec.task.run.image)}
        self._ever_needed.setdefault(task.node_id, set()).update(needs[task.id])

    def _placed(self, task: Task, node_id: NodeId, spec: ServiceSpec) -> None:
        """Check that a slot follows its volume, and that a new slot joins the volume's other
        users.
        """
        for mount in _list_local_volumes(spec):
            volume = _name_for(mount, task)
            homes = self._homes.setdefault(volume, {})
            slot = (task.service_name, task.slot)
            is_new = all(service != task.service_name for service, _ in homes)
            allowed = {homes[slot]} if slot in homes else set(homes.values()) if is_new else set()
            if allowed and node_id not in allowed and not mount.is_movable:
                self._fail(
                    f"{task.name} is placed on {node_id}, but {volume} is on {sorted(allowed)}"
                )
            homes[slot] = node_id

    def _moved(
        self, move: VolumeMove, before: OperationPhase | None, phase: OperationPhase
    ) -> None:
        """Let slots follow a move to its target, or back to its source if it is reverted."""
        if phase is OperationPhase.STARTING:
            old_id, new_id = move.source_id, move.target_id
        elif before is OperationPhase.STARTING and not move.is_committed:
            old_id, new_id = move.target_id, move.source_id
        else:
            return
        for homes in (self._homes.get(name, {}) for name in move.names):
            homes.update({slot: new_id for slot, at in homes.items() if at == old_id})

    def _recovered(self, result: RecoveryResult, tables: Tables) -> None:
        """Let slots follow an operator's choice of another copy."""
        for volume in filter(None, (tables.named(Volume, name) for name in result.volumes)):
            homes = self._homes.get(volume.name, {})
            homes.update({(at.service_name, at.slot): at.node_id for at in volume.ledger.usable})

    def _loss_resolved(self, old: Volume, new: Volume) -> None:
        """Free the slots that an operator has allowed to start without their data."""
        placed = {(at.service_name, at.slot) for at in new.ledger.bound}
        for slot in {(lost.service_name, lost.slot) for lost in old.ledger.waiting} - placed:
            self._homes.get(new.name, {}).pop(slot, None)

    def _adopted(self, old: Volume, new: Volume) -> None:
        """Give a slot without a home the copy that a user has adopted, even before it is placed."""
        known = {at.node_id for at in old.ledger.usable}
        homes = self._homes.setdefault(new.name, {})
        for at in new.ledger.usable:
            if at.copy.is_adopted and at.node_id not in known:
                homes.setdefault((at.service_name, at.slot), at.node_id)

    def _renamed(self, old: Service, tables: Tables) -> None:
        """Give a renamed service's successors its slots' locations in the volumes they mount."""
        stack = tables.get(Stack, old.stack_id or "")
        heirs = [spec for spec in (stack.spec.services if stack else ()) if spec.name in old.heirs]
        for volume, homes in self._homes.items():
            slot_homes = {slot: home for (name, slot), home in homes.items() if name == old.name}
            for heir in heirs:
                if any(storage.may_be(volume) for storage in storage_of(heir)):
                    homes.update({(heir.name, slot): home for slot, home in slot_homes.items()})

    def _node_removed(self, node_id: NodeId, tables: Tables) -> None:
        # If the machine rejoins, its volumes are treated as new.
        for key in [key for key in self._on_disk if key[0] == node_id]:
            del self._on_disk[key]
        for homes in self._homes.values():
            for slot in [slot for slot, home in homes.items() if home == node_id]:
                del homes[slot]
        for volume in tables.all(Volume):
            if any(place.node_id == node_id for place in volume.ledger.usable):
                self._fail(f"volume {volume.name} is still located on removed node {node_id}")

    def _check_unused(self, row: Config | Secret | Volume, tables: Tables) -> None:
        """Check that no service or desired task needs a removed object."""
        for service in tables.all(Service):
            if service.is_removing:
                continue
            specs = {"its spec": service.spec}
            for task in tables.tasks_of_service(service.id):
                spec = self._spec(task)
                if spec is not None and task.is_wanted and not task.is_terminal:
                    specs[f"task {task.id}"] = spec
            for user, spec in specs.items():
                if _uses(spec, row):
                    self._fail(
                        f"{KINDS[type(row)]} {row.name} is removed, but {service.name} needs it "
                        f"for {user}"
                    )

    def _spec(self, task: Task) -> ServiceSpec | None:
        return self._specs.get(revision_id(task.service_id, task.revision))

    # ----------------------------------------------------------------------------- worker state

    def started(self, task: Task, files: Mapping[str, bytes]) -> None:
        """Check that a container starts with the file contents that its revision references."""
        spec = self._spec(task)
        if spec is None:
            return  # Its service was removed, so it will be stopped.
        for mount in spec.task.run.mounts:
            # A volume with a device is only a definition. Removing it leaves the device's files.
            if "device" not in dict(mount.driver_options):
                self._volume_used(task, _name_for(mount, task))
        expected = {id_: self._contents[id_] for id_ in used_files(spec.task.run)}
        if files != expected:
            self._fail(f"{task.id} ({task.name}) starts with {files}, expected {expected}")

    def _volume_used(self, task: Task, name: str) -> None:
        """Check that a task's volume does not contain the files of a removed volume."""
        volume_id = self._volumes.get((task.id, name))
        if task.node_id is None or volume_id is None:
            return
        if self._on_disk.setdefault((task.node_id, name), volume_id) != volume_id:
            self._fail(f"{task.id} ({task.name}) finds the files of a removed volume {name}")

    def volume_deleted(
        self, node_id: NodeId, removed: RemovedVolume, running: Sequence[Task]
    ) -> None:
        """Check that a deleted volume is not a newer one and is not used by a running task."""
        for task in running:
            if (task.id, removed.name) in self._volumes:
                self._fail(
                    f"{node_id} deletes the files of volume {removed.name} while {task.id} uses it"
                )
        if self._on_disk.pop((node_id, removed.name), removed.id) != removed.id:
            self._fail(f"{node_id} deletes the files of a newer volume {removed.name}")

    def check(
        self, node_id: NodeId, dependencies: Dependencies, now: float, quiet_since: float
    ) -> None:
        """Check that a worker holds unneeded objects only briefly.

        `quiet_since` is the time since which managers have been able to reach the worker.
        """
        held = set(dependencies.files) | set(dependencies.logins)
        idle = held - self.needed(node_id)
        for name in sorted(idle):
            since = self._idle_since.setdefault((node_id, name), now)
            if name not in self._ever_needed.get(node_id, ()):
                self._fail(f"{node_id} holds {name}, which none of its tasks has ever needed")
            elif now - max(since, quiet_since) > HELD_S:
                self._fail(f"{node_id} holds {name}, which no task has needed since {since:.3f}")
        for key in [key for key in self._idle_since if key[0] == node_id and key[1] not in idle]:
            del self._idle_since[key]

    def needed(self, node_id: NodeId) -> frozenset[str]:
        """Return the config IDs, secret IDs and registries that a node's tasks currently need."""
        return frozenset[str]().union(*self._needs.get(node_id, {}).values())

    def written(self, process: str, data: bytes) -> None:
        """Check that a process writes no secret to disk in plaintext."""
        if SECRET_MARKER in data:
            self._fail(f"{process} writes a secret to its disk in plaintext")

    def missing_dependencies(
        self, node_id: NodeId, dependencies: Dependencies, tables: Tables
    ) -> Iterator[str]:
        """Describe differences between the objects that a worker holds and the objects it needs."""
        needed = self.needed(node_id)
        files = {id_ for id_ in needed if id_ in self._contents}
        if (held := set(dependencies.files)) != files:
            yield f"{node_id} holds the files {sorted(held)}, expected {sorted(files)}"
        logins = {(row.name, row.password) for row in tables.all(Registry) if row.name in needed}
        if {(login.server, login.password) for login in dependencies.logins.values()} != logins:
            yield (
                f"{node_id} holds the wrong credentials, expected "
                f"{sorted(name for name, _ in logins)}"
            )


def _list_local_volumes(spec: ServiceSpec) -> list[Mount]:
    """Return the named local volumes. `tests.sim.checkers.data` covers all kinds of storage."""
    return [mount for mount in spec.task.run.mounts if is_node_local(mount)]


def _name_for(mount: Mount, task: Task) -> str:
    return mount.source.replace("{{.Task.Slot}}", str(task.slot))


def _uses(spec: ServiceSpec, row: Config | Secret | Volume) -> bool:
    if isinstance(row, Volume):
        # Removing the row of a bind mount only discards its location.
        return not row.is_bind and any(mount.source == row.name for mount in spec.task.run.mounts)
    return row.id in used_files(spec.task.run)
