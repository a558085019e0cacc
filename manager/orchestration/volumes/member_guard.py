"""Keeps `x-members` from separating a service from its data.

Adding or removing `x-members` changes the default names of a service's volumes and hostnames. A
database would start on empty volumes and appear healthy, and RabbitMQ and etcd would ignore or
reject data that was written under another hostname. A change is therefore rejected if it replaces
storage that has data, or changes the hostname under that data, and the service has members before
or after the change.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import cached_property

from skep.domain.members import SLOT, expand_hostname, find_slot_in_name
from skep.domain.rows.objects import Revision, Service, Volume, VolumeWriter, revision_id
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED
from skep.domain.storage import (
    PER_TASK_TEMPLATES,
    Storage,
    StorageKind,
    may_retain_anonymous_volumes,
    named_targets,
    storage_of,
    writable_storage_of,
)
from skep.domain.writers import AS_MEMBERS
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of, stack_name
from skep.manager.orchestration.volumes.member_data import (
    SlotData,
    find_data,
    list_written_slots,
    may_mount,
)


class DataGuard:
    """Validates the specs of one request against the existing data, before they are written.

    `removed` has the names of the services that the request removes.
    """

    def __init__(
        self, view: View, stack: str, specs: Sequence[ServiceSpec], removed: Collection[str]
    ) -> None:
        self._removed = removed
        self._view = view
        self._stack = stack
        self._specs = specs

    def find_problem(self, spec: ServiceSpec) -> str:
        """Describe how a spec would separate its service from existing data, or return ""."""
        if spec.mode.is_job:
            return ""
        service = self._view.named(Service, spec.name)
        return next(self._check_change(service, spec) if service else self._check_new(spec), "")

    def find_early_growth(self, spec: ServiceSpec) -> str:
        """Describe new members that would start before the existing data is part of a cluster.

        An update starts new slots first. They could form an empty cluster, which the member that
        has the data would then join, or be overwritten by.
        """
        service = self._view.named(Service, spec.name)
        if service is None:
            data = [
                item
                for item in self._unclaimed
                if not item.writer.has_members
                and _is_private(item, spec)
                and (item.writer.service_name == spec.name or self._takes_over(spec, item))
                and _writes(spec, item)
            ]
            count, step = len({item.slot for item in data}), "deploy x-members with"
        elif spec.replicas <= service.spec.replicas:
            return ""
        elif not service.spec.has_members:
            data = list(find_data(self._view, service, self._volumes))
            count = max(service.spec.replicas, len({item.slot for item in data}))
            step = "deploy x-members with"
        elif self._has_former_tasks(service):
            data = list(find_data(self._view, service, self._volumes))
            count, step = service.spec.replicas, "finish the update that adds x-members with"
        else:
            return ""
        if not data or spec.replicas <= count:
            return ""
        return (
            f"has data in {data[0].name}, but its new members would start empty and could form a "
            f"cluster without that data; first {step} 'replicas: {count}', and then add replicas"
        )

    def _has_former_tasks(self, service: Service) -> bool:
        """Return whether a task that is meant to run predates the addition of `x-members`."""
        tasks = self._view.tasks_of_service(service.id)
        revisions = {task.revision for task in tasks if task.is_wanted} - {service.task_revision}
        specs = (spec_of(self._view, service.id, number) for number in revisions)
        return any(spec is not None and not spec.has_members for spec in specs)

    def _check_change(self, service: Service, spec: ServiceSpec) -> Iterator[str]:
        old = service.spec
        if not (old.has_members or spec.has_members) or _identity(old) == _identity(spec):
            return
        known = {(storage.name, storage.mount.subpath) for storage in storage_of(old)}
        added = [item for item in _list_data(spec) if (item.name, item.mount.subpath) not in known]
        is_undo = self._undoes_update(service, spec)
        for data in find_data(self._view, service, self._volumes):
            if not _keeps(spec, data):
                if added or _is_anonymous(data):
                    yield self._describe_switch(spec, data, added)
            elif old.task.engine != spec.task.engine and data.volume and data.volume.ledger.bound:
                yield (
                    f"has data in volume {data.name}, which engine {spec.task.engine!r} cannot "
                    f"mount; keep 'x-engine: {old.task.engine}'"
                )
            elif not is_undo:
                yield from self._check_hostname(spec, data)
        yield from self._check_namesakes(spec, added)

    def _check_new(self, spec: ServiceSpec) -> Iterator[str]:
        if not spec.has_members and not self._has_member_data:
            return
        mounted = _list_data(spec)
        empty = [item for item in mounted if not self._has_data(item)]
        for data in self._unclaimed:
            if not (spec.has_members or data.writer.has_members):
                continue
            replacements = mounted if data.writer.has_members and not empty else empty
            if data.writer.service_name != spec.name:
                if self._takes_over(spec, data):
                    yield from self._check_hostname(spec, data)
            elif _keeps(spec, data):
                yield from self._check_hostname(spec, data)
            elif replacements and self._is_abandoned(data):
                yield self._describe_switch(spec, data, replacements)
        yield from self._check_namesakes(spec, empty)

    def _takes_over(self, spec: ServiceSpec, data: SlotData) -> bool:
        """Return whether a new service succeeds the writer of some data, as in a rename."""
        name = data.writer.service_name
        live = self._view.named(Service, name)
        if live is not None and live not in self._replaced:
            return False
        is_related = spec.has_members or (
            data.volume is not None and data.volume.stack == self._stack
        )
        writers = [other for other in self._specs if _writes(other, data) and not other.mode.is_job]
        has_other_heir = any(
            other is not spec and (other.name == name or other.has_members > spec.has_members)
            for other in writers
        )
        return is_related and spec in writers and not has_other_heir

    def _check_namesakes(self, spec: ServiceSpec, added: Sequence[Storage]) -> Iterator[str]:
        """Find data in the volumes that the same key has with or without `x-members`.

        This does not depend on the service's name, so it also covers renames and restored backups.
        """
        for storage in added:
            if storage.kind is StorageKind.BIND or not storage.name.startswith(f"{self._stack}_"):
                continue
            for data in self._unclaimed:
                is_split = spec.has_members and storage.name == f"{data.name}-{SLOT}"
                is_joined = data.writer.has_members and find_slot_in_name(
                    f"{storage.name}-{SLOT}", data.name
                )
                if (
                    (is_split or is_joined)
                    and self._is_abandoned(data)
                    and not self._has_data(storage)
                ):
                    yield self._describe_switch(spec, data, [storage])

    def _check_hostname(self, spec: ServiceSpec, data: SlotData) -> Iterator[str]:
        writer = data.writer
        # Data cannot depend on a hostname that differs for each task.
        if not writer.hostname or any(word in writer.hostname for word in PER_TASK_TEMPLATES):
            return
        numbers = (find_slot_in_name(item.name, data.name) for item in storage_of(spec))
        slot = next(filter(None, numbers), data.slot)
        old = expand_hostname(writer.hostname, writer.service_name, self._stack, data.slot)
        new = expand_hostname(spec.task.run.container.hostname, spec.name, self._stack, slot)
        if old == new:
            return
        kept = writer.hostname.replace("{{.Service.Name}}", writer.service_name)
        yield (
            f"has data in {data.name} that was written with the hostname {old}, which would "
            f"become {new or 'a random name'}, and programs such as RabbitMQ and etcd do not "
            f"recognize their data under another hostname; set 'hostname: \"{kept}\"'. If the data "
            "does not depend on the hostname, deploy with that hostname and the current volume "
            "names but without x-members, change the hostname in a second deploy, and then add "
            "x-members if you need it. To start without the data, remove the service and its "
            "volumes"
        )

    def _undoes_update(self, service: Service, spec: ServiceSpec) -> bool:
        """Return whether a spec restores the hostname from before an update that has not passed."""
        update = service.update
        if update is None or not update.state.is_on_trial:
            return False
        base = self._view.get(Revision, revision_id(service.id, update.base_revision))
        return base is not None and _identity(base.spec) == _identity(spec)

    @cached_property
    def _volumes(self) -> list[Volume]:
        volumes = (volume for volume in self._view.all(Volume) if not volume.is_expired)
        return sorted(volumes, key=lambda volume: volume.name)

    @cached_property
    def _replaced(self) -> list[Service]:
        """The services that are being removed, or that the request removes."""
        return [
            service
            for service in self._view.all(Service)
            if (service.is_removing or service.name in self._removed)
            and not service.spec.mode.is_job
        ]

    @cached_property
    def _has_member_data(self) -> bool:
        writers = (volume.last_writer for volume in self._view.all(Volume))
        return any(writer and writer.has_members for writer in writers) or any(
            service.spec.has_members for service in self._replaced
        )

    @cached_property
    def _unclaimed(self) -> list[SlotData]:
        """The data that a new service may take over, each with its latest known writer."""
        unclaimed = [
            data
            for service in self._replaced
            for data in find_data(self._view, service, self._volumes)
        ]
        names = {data.name for data in unclaimed}
        for volume in (volume for volume in self._volumes if volume.name not in names):
            users = {place.service_name for place in volume.ledger.bound if not place.is_read_only}
            writers = {name: VolumeWriter(service_name=name) for name in sorted(users)}
            if volume.last_writer is not None:
                writers[volume.last_writer.service_name] = volume.last_writer
            elif volume.driver == SHARED:
                writers[""] = VolumeWriter(service_name="")
            for name, writer in writers.items():
                default = [_find_trailing_number(volume.name) or 1]
                slots = list_written_slots(volume, name) or default
                unclaimed += (SlotData(volume.name, slot, writer, volume) for slot in slots)
        return unclaimed

    def _has_data(self, storage: Storage) -> bool:
        # A shared volume gets its row when it is deployed, so a row does not imply data.
        return any(
            may_mount(storage, volume.name) and (list_written_slots(volume) or volume.last_writer)
            for volume in self._volumes
        )

    def _is_abandoned(self, data: SlotData) -> bool:
        """Return whether data belongs to the stack, and no service in the request mounts it."""
        volume = data.volume
        if volume is not None and volume.stack not in ("", self._stack):
            return False
        storage = (item for spec in self._specs for item in storage_of(spec))
        return not any(may_mount(item, data.name) for item in storage)

    def _describe_switch(self, spec: ServiceSpec, data: SlotData, added: Sequence[Storage]) -> str:
        targets = {data.mount.target} if data.mount else set()
        if data.volume is not None and data.volume.anonymous is not None:
            targets.add(data.volume.anonymous.target)
        new = min(added, key=lambda item: item.mount.target not in targets, default=None)
        instead = "scratch volumes" if new is None else new.name.replace(SLOT, "N")
        place = data.name if data.name.startswith("/") else f"volume {data.name}"
        remove = f"'skep service rm {spec.name}'"
        steps = [remove] if self._view.named(Service, spec.name) else []
        if data.volume is not None:
            more = (
                " (and the volumes of the other slots)" if _template_of(data) != data.name else ""
            )
            steps.append(f"'skep volume rm {data.name}'{more}")
        return (
            f"has data in {place}, but would use {instead} instead; to keep the data, "
            f"{self._describe_keeping(spec, data, new)}; to start without it, run "
            f"{' and '.join(steps) or remove}, and deploy again"
        )

    def _describe_keeping(self, spec: ServiceSpec, data: SlotData, new: Storage | None) -> str:
        if new is None:
            return "remove 'x-scratch-volumes'"
        name, target = _template_of(data), new.mount.target
        if data.name.startswith("/"):
            return f"mount '{name}:{target}'"
        is_shared = data.volume is None or data.volume.driver == SHARED
        if is_shared and name == data.name and SLOT in new.name:
            first = new.name.replace(SLOT, "1")
            driver = f"'skep volume create --driver shared {first}'"
            if data.volume is None or new.mount.driver != SHARED:
                return f"move it to {first} while the service is removed"
            return (
                f"run 'skep service rm {spec.name}' if it exists, 'skep volume export {name} "
                f"data.tar', {driver}, 'skep volume import {first} data.tar' and 'skep volume rm "
                f"{name}', and deploy again"
            )
        advice = f"set 'name: \"{name}\"' on the top-level volume that is mounted at {target}"
        if data.mount is not None and data.mount.subpath:
            advice += f", with the subpath {data.mount.subpath}"
        if SLOT in new.name and SLOT not in name and spec.replicas > 1:
            # New members start first, and could form a cluster without the one that has the data.
            advice += ", and add any new replicas in a later deploy"
            if not spec.has_members or spec.task.placement.max_replicas_per_node != 1:
                advice += f", {AS_MEMBERS}"
        return advice


def separates_from_data(view: View, service: Service, spec: ServiceSpec) -> bool:
    """Return whether a manual rollback of a service to `spec` would be rejected."""
    if not (service.spec.has_members or spec.has_members):
        return False
    return bool(DataGuard(view, stack_name(view, service), (spec,), ()).find_problem(spec))


def _identity(spec: ServiceSpec) -> tuple[object, ...]:
    task = spec.task
    return task.run.mounts, task.run.container.hostname, task.scratch_volumes, task.engine


def _list_data(spec: ServiceSpec) -> list[Storage]:
    """Return a service's named volumes, and the host paths that it writes to."""
    return [
        storage
        for storage in storage_of(spec)
        if storage.name and (storage.is_writable or storage.kind is not StorageKind.BIND)
    ]


def _writes(spec: ServiceSpec, data: SlotData) -> bool:
    return any(may_mount(storage, data.name) for storage in writable_storage_of(spec))


def _is_private(data: SlotData, spec: ServiceSpec) -> bool:
    """Return whether data would belong to one member of a new service, and not to all of them."""
    if data.volume is not None and data.volume.is_bind:
        return data.writer.service_name == spec.name
    is_shared = data.volume is None or data.volume.driver == SHARED
    return not is_shared or all(storage.name != data.name for storage in storage_of(spec))


def _is_anonymous(data: SlotData) -> bool:
    return data.mount is None and data.volume is not None and data.volume.anonymous is not None


def _keeps(spec: ServiceSpec, data: SlotData) -> bool:
    """Return whether tasks of the spec still mount the data."""
    for storage in storage_of(spec):
        is_same_part = data.mount is None or data.mount.subpath == storage.mount.subpath
        if is_same_part and may_mount(storage, data.name):
            return True
    mount = data.volume.anonymous if data.volume and _is_anonymous(data) else None
    return (
        mount is not None
        and may_retain_anonymous_volumes(spec)
        and mount.target not in named_targets(spec)
    )


def _find_trailing_number(name: str) -> int | None:
    return find_slot_in_name(f"{name.rpartition('-')[0]}-{SLOT}", name)


def _template_of(data: SlotData) -> str:
    """Return the name under which a spec can mount the data of every slot."""
    if data.mount is not None:
        return data.mount.source
    is_per_slot = _find_trailing_number(data.name) == data.slot and not _is_anonymous(data)
    return f"{data.name.rpartition('-')[0]}-{SLOT}" if is_per_slot else data.name
