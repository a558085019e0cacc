"""Determines which copies of a volume exist, and which backup settings apply to each of them.

Only one stack controls a volume's backups: the volume's own stack if it writes to the volume, and
otherwise the stack of the oldest service that does. `x-backup` in any other stack is ignored, so
that mounting a volume does not grant control over its schedule, content or retention.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from skep.domain.base import NodeId, replace
from skep.domain.rows.backups import UncoveredData
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.backups import DEFAULT_RETENTION, NODES_DESTINATION, BackupPolicy, BackupSpec
from skep.domain.spec.service import ServiceMode, ServiceSpec
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.storage import (
    StorageKind,
    is_single_replica,
    normalize_path,
    retained_targets,
    writable_storage_of,
)
from skep.domain.volumes import is_node_local
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core import dumps
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.orchestration.services.revisions import spec_of, stack_name
from skep.manager.workloads.authorization.core.ownership import as_mount
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher, VolumeUsers

Slot = tuple[str, int]
"""A service name and a slot number."""


class VolumeCopy(NamedTuple):
    """One set of a volume's files: those on one node, or all files of a shared volume."""

    volume: Volume
    node_id: NodeId | None
    """None if the volume is shared, or this copy was lost."""
    node_name: str
    is_lost: bool
    slots: tuple[Slot, ...]
    service: Service
    """The service that provides `spec`."""
    spec: BackupSpec
    policy: BackupPolicy
    """The policy with all defaults applied. It has no schedule if the copy is excluded."""
    exclusion: str
    """Why the copy is backed up only if it is requested by name, or ""."""
    absent_services: tuple[str, ...] = ()
    """See `BackupRun.absent_services`."""


def resolve_policy(own: BackupPolicy, cluster: BackupPolicy | None) -> BackupPolicy:
    """Fill in the unset fields of a service's policy from the cluster's policy and the defaults."""
    cluster = cluster or BackupPolicy()
    return BackupPolicy(
        schedule=own.schedule or cluster.schedule,
        timezone=own.timezone or cluster.timezone or "UTC",
        keep=own.keep or cluster.keep or DEFAULT_RETENTION,
        destination=own.destination or cluster.destination or NODES_DESTINATION,
    )


def find_mounts(spec: ServiceSpec, volume: Volume, matcher: VolumeMatcher) -> list[Mount]:
    """Return a service's mounts of a volume, including a volume that its image declares."""
    if volume.anonymous is not None and spec.name in volume.anonymous.services:
        return [Mount(kind=MountKind.VOLUME, target=volume.anonymous.target)]
    mounts = spec.task.run.mounts
    return [m for m in mounts if m.kind is MountKind.VOLUME and matcher.matches(m.source)]


def find_tasks(view: View, copy: VolumeCopy) -> Iterator[tuple[Task, bool]]:
    """Yield each current or past task that mounts a copy, and whether it can write to it."""
    matcher = VolumeMatcher(copy.volume.name)
    for task in view.all(Task) if copy.node_id is None else view.tasks_of_node(copy.node_id):
        if task.node_id is None:
            continue
        if any(name == copy.volume.name for _, name in (*task.volumes, *task.status.volumes)):
            yield task, True
            continue
        spec = spec_of(view, task.service_id, task.revision)
        mounts = [] if spec is None else find_mounts(spec, copy.volume, matcher)
        if spec and mounts and matcher.find_only_slot(spec) in (None, task.as_origin().slot):
            yield task, not all(mount.is_read_only for mount in mounts)


class _Use(NamedTuple):
    service: Service
    stack: str
    is_writer: bool
    spec: BackupSpec | None
    """The service's `x-backup`, if it applies to this volume."""


class Coverage:
    """The backup coverage of the volumes in `view`, at one point in time."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._policy = get_settings(view).policy
        self._users = VolumeUsers(view)

    def list_copies(self, volume: Volume) -> list[VolumeCopy]:
        """Return the copies that services use. Bind mounts and volumes of previews have none."""
        return [] if volume.is_bind or self._is_preview(volume.stack) else self._list_copies(volume)

    def find_copy(self, volume: Volume, node_id: NodeId | None) -> VolumeCopy | None:
        """Return the copy that services use on a node, even if it belongs to a preview."""
        copies = (copy for copy in self._list_copies(volume) if not copy.is_lost)
        return next((copy for copy in copies if copy.node_id in (None, node_id)), None)

    def find_lost_copy(self, volume: Volume, node_name: str) -> VolumeCopy | None:
        """Return the copy that was lost with a node of this name, or else any lost copy."""
        copies = (copy for copy in self._list_copies(volume) if copy.is_lost)
        return min(copies, key=lambda copy: copy.node_name != node_name, default=None)

    def _list_copies(self, volume: Volume) -> list[VolumeCopy]:
        uses = self._list_uses(volume)
        uses = [use for use in uses if use.stack == uses[0].stack]
        if not uses:
            return []
        if _is_shared(volume):
            return [self._describe(volume, uses, None, "", ())]
        slots: dict[tuple[NodeId | None, str], list[Slot]] = {}
        # A slot that only reads may have an empty copy on another node than the writer's.
        written = [location for location in volume.ledger.usable if not location.is_read_only]
        for location in written or volume.ledger.usable:
            if (node := self._view.get(Node, location.node_id)) is not None:
                slot = location.service_name, location.slot
                slots.setdefault((node.id, node.name), []).append(slot)
        for at in volume.ledger.waiting:
            slots.setdefault((None, at.copy.node_name), []).append((at.service_name, at.slot))
        copies = []
        for (node_id, node_name), node_slots in slots.items():
            names = {name for name, _ in node_slots}
            if node_uses := [use for use in uses if use.service.name in names]:
                copies.append(self._describe(volume, node_uses, node_id, node_name, node_slots))
        return copies

    def find_gaps(self, row: Volume | Service) -> Iterator[UncoveredData]:
        """Yield the data of a volume that no schedule covers, or a service's unsupported mounts."""
        if isinstance(row, Service):
            yield from self._find_unsupported(row)
            return
        if row.is_bind or row.is_from_preview or row.is_expired or self._is_preview(row.stack):
            return
        copies, uses = self.list_copies(row), self._list_uses(row)
        gap = UncoveredData(name=row.display_name, stack=row.stack, reason="no task uses it")
        if not copies:
            yield gap
        for copy in copies:
            if not copy.policy.schedule:
                reason = copy.exclusion or "no backup schedule is set"
                yield replace(gap, service=copy.service.name, reason=reason)
        covered = {name for copy in copies for name, _ in copy.slots}
        for use in uses:
            is_separate = use.is_writer and covered and use.service.name not in covered
            if use.stack != uses[0].stack and (use.spec is not None or is_separate):
                reason = f"{uses[0].service.name} in another stack controls its backups"
                yield replace(gap, stack=use.stack, service=use.service.name, reason=reason)

    def _find_unsupported(self, service: Service) -> Iterator[UncoveredData]:
        stack = stack_name(self._view, service)
        if service.one_off is not None or self._is_preview(stack):
            return
        for storage in writable_storage_of(service.spec):
            is_external = storage.kind is StorageKind.SHARED and storage.mount.driver != SHARED
            if storage.kind is StorageKind.BIND and not storage.is_behind_volume:
                reason = "it is a bind mount; use a named volume"
            elif is_external and self._view.named(Volume, storage.name) is None:
                reason = "it is on external storage"
            else:
                continue
            yield UncoveredData(name=storage.name, stack=stack, service=service.name, reason=reason)

    def _is_preview(self, name: str) -> bool:
        stack = self._view.named(Stack, name)
        return stack is not None and (stack.preview is not None or stack.expires_at_ns is not None)

    def _list_uses(self, volume: Volume) -> list[_Use]:
        """Return the services that mount a volume, starting with one in the controlling stack."""
        names = volume.ledger.services
        matcher, uses = VolumeMatcher(volume.name), []
        for name in sorted(self._users.find(volume.name) if _is_shared(volume) else names):
            service = self._view.named(Service, name)
            if service is None or service.one_off is not None:
                continue
            stack = stack_name(self._view, service)
            # During an update, a task may still use a volume that the latest spec does not mount.
            specs = _list_specs(self._view, service)
            spec = next((s for s in specs if find_mounts(s, volume, matcher)), service.spec)
            mounts = find_mounts(spec, volume, matcher)
            if mounts and not self._is_preview(stack):
                is_writer = not all(mount.is_read_only for mount in mounts)
                uses.append(_Use(service, stack, is_writer, select_spec(spec, mounts)))
        return sorted(
            uses,
            key=lambda use: (
                not use.is_writer,
                use.stack != volume.stack,
                use.service.created_at_ns,
            ),
        )

    def _describe(
        self,
        volume: Volume,
        uses: Sequence[_Use],
        node_id: NodeId | None,
        node_name: str,
        slots: Sequence[Slot],
    ) -> VolumeCopy:
        use = min(uses, key=_rank)
        spec, exclusion = use.spec or BackupSpec(), ""
        if spec.is_disabled:
            exclusion = f"{use.service.name} sets 'x-backup: false'"
        elif spec.dump and is_scaled_down(self._view, use.service, slots):
            users = list_users(self._view, volume, node_id, {use.service.name: None})
            if dumps.divide(users).is_dump_only:
                exclusion = f"{use.service.name} is stopped or scaled down, so its dump cannot run"
        policy = resolve_policy(spec.policy, self._policy)
        return VolumeCopy(
            volume=volume,
            node_id=node_id,
            node_name=node_name,
            is_lost=node_id is None and bool(volume.ledger.losses),
            slots=tuple(slots),
            service=use.service,
            spec=spec,
            policy=replace(policy, schedule="") if exclusion else policy,
            exclusion=exclusion,
        )


def is_scaled_down(view: View, service: Service, slots: Sequence[Slot]) -> bool:
    """Return whether a service is not meant to have a task in any of these slots."""
    if service.is_stopped or service.is_removing:
        return True
    if service.spec.mode is not ServiceMode.REPLICATED:
        return False
    if service.is_sleeping:
        # The backup wakes it, with one replica.
        return not (is_single_replica(service.spec) or not slots or (service.name, 1) in slots)
    tasks = view.tasks_of_service(service.id)
    desired = {(service.name, task.slot) for task in tasks if task.is_wanted}
    is_surplus = len(desired) >= service.spec.replicas and desired.isdisjoint(slots)
    return not service.spec.replicas or (bool(slots) and is_surplus)


def list_users(
    view: View, volume: Volume, node_id: NodeId | None, dumping: Mapping[str, Task | None]
) -> list[dumps.VolumeUser]:
    """Return the current and the running revisions that mount a copy, except those of previews.

    Args:
        view: The cluster state.
        volume: The volume.
        node_id: The node that has the copy, or None for all copies.
        dumping: The services whose dumps may be used, each with the task that would run it.
    """
    names = {at.service_name for at in volume.ledger.bound if node_id in (None, at.node_id)}
    names |= VolumeUsers(view).find(volume.name) if _is_shared(volume) else set()
    matcher, users = VolumeMatcher(volume.name), []
    for service in filter(None, (view.named(Service, name) for name in sorted(names))):
        stack = view.named(Stack, stack_name(view, service))
        if service.one_off is not None or (stack is not None and stack.preview is not None):
            continue
        for spec in _list_specs(view, service):
            users.append(dumps.VolumeUser(spec, find_mounts(spec, volume, matcher)))
        if service.name not in dumping:
            continue
        task = dumping[service.name]
        spec = (task and spec_of(view, service.id, task.revision)) or service.spec
        if spec.backup is not None and spec.backup.dump:
            retained = dict(task.volumes) if task else retained_targets(spec, view.all(Volume))
            mounts = find_mounts(spec, volume, matcher)
            users.append(dumps.VolumeUser(spec, mounts, dumps.list_dump_mounts(spec, retained)))
    return users


def _list_specs(view: View, service: Service) -> Iterator[ServiceSpec]:
    """Yield a service's latest spec, and then the specs of its outdated tasks."""
    yield service.spec
    numbers = {task.revision for task in view.tasks_of_service(service.id) if not task.is_terminal}
    for number in sorted(numbers - {service.task_revision}, reverse=True):
        if (spec := spec_of(view, service.id, number)) is not None:
            yield spec


def _rank(use: _Use) -> tuple[bool, ...]:
    """Prefer the most consistent method. A volume is excluded only if all its writers opt out."""
    spec = use.spec or BackupSpec()
    is_bystander = not use.is_writer and (use.spec is None or spec.is_disabled)
    return is_bystander, spec.is_disabled, not spec.dump, not spec.stop, use.spec is None


def select_spec(service: ServiceSpec, mounts: Sequence[Mount]) -> BackupSpec | None:
    """Return a service's `x-backup`, if it applies to the volume that has these mounts."""
    spec = service.backup
    if spec is None or spec.is_disabled:
        return spec
    if spec.volumes:
        targets = set(map(normalize_path, spec.volumes))
        return spec if any(normalize_path(mount.target) in targets for mount in mounts) else None
    return None if all(mount.is_read_only for mount in mounts) else spec


def _is_shared(volume: Volume) -> bool:
    return not is_node_local(as_mount(volume))
