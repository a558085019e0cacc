"""Selects the volumes that are deleted along with a stack, or with some of its services."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence, Set
from dataclasses import dataclass

from skep.domain.groups import find_groups
from skep.domain.members import SLOT
from skep.domain.messages.control import StackView
from skep.domain.messages.files import VolumeView
from skep.domain.options.templates import may_expand_to
from skep.domain.project import display
from skep.domain.releases import step_jobs
from skep.domain.rows.objects import Task, Volume
from skep.domain.spec.service import ServiceSpec


@dataclass(frozen=True)
class KeptVolume:
    """A volume that outlives the services that are removed."""

    volume: Volume
    reason: str
    """A clause that follows the volume's name, such as "which is external"."""
    is_removable: bool
    """Whether it is unused afterward, and does not belong to another stack."""


@dataclass(frozen=True)
class VolumeSelection:
    """The volumes of services that are removed."""

    deleted: tuple[Volume, ...]
    kept: tuple[KeptVolume, ...]


Mounts = Collection[tuple[str, str]]
"""Pairs of a service's full name and the name of a volume, which may be a template."""


def list_names(view: StackView, services: Sequence[str] = ()) -> set[str]:
    """Return the full names of some or all services of a stack, including those that are down."""
    specs = (*view.stack.spec.services, *(item.service.spec for item in view.services))
    known = {spec.name for spec in specs}
    if not services:
        return known
    names = {full if (full := f"{view.stack.name}_{name}") in known else name for name in services}
    return names | {job.name for spec in specs if spec.name in names for job in step_jobs(spec)}


def with_dependents(view: StackView, names: Collection[str]) -> set[str]:
    """Return the names, and the services that go down with them because of shared namespaces."""
    groups = find_groups(item.service.spec for item in view.services)
    members = ((name, group.find_owners(name)) for group in groups for name in group.members)
    return {*names, *(name for name, owners in members if any(o in names for o in owners))}


def list_named_mounts(specs: Iterable[ServiceSpec]) -> Mounts:
    """Return the sources that the specs mount."""
    return {(spec.name, mount.source) for spec in specs for mount in spec.task.run.mounts}


def list_anonymous_mounts(tasks: Iterable[Task]) -> Mounts:
    """Return the anonymous volumes of the latest container of each slot."""
    latest = {
        (task.service_name, task.slot): task.status.volumes
        for task in sorted(tasks, key=lambda task: task.created_at_ns)
        if task.status.volumes or task.healthy_at_ns is not None
    }
    return {(service, name) for (service, _), volumes in latest.items() for _, name in volumes}


def select_volumes(
    volumes: Iterable[VolumeView],
    stacks: Sequence[StackView],
    removed: Set[str],
    mounts: Mounts | None = None,
) -> VolumeSelection:
    """Select among the cluster's volumes those to delete with the `removed` services of `stacks`.

    Only volumes that the stacks have created, and that no other service uses, are deleted. A
    service that is down still uses the volumes of its spec. A project path, such as ./uploads, is
    not a volume to the user, and only goes with a preview.

    Args:
        volumes: All volumes of the cluster.
        stacks: The stacks of the services.
        removed: The full names of the services.
        mounts: The only volumes that may be deleted, or None if the stacks are removed for good.
    """
    owners = {view.stack.name for view in stacks}
    previews = {view.stack.name for view in stacks if view.stack.expires_at_ns is not None}
    deployed = list_named_mounts(spec for view in stacks for spec in view.stack.spec.services)
    deleted, kept = [], []
    for view in volumes:
        volume = view.volume
        users = {*view.services, *_find_users(volume, deployed)}
        if volume.is_bind or (users.isdisjoint(removed) and volume.stack not in owners):
            continue
        is_foreign = bool(volume.stack) and volume.stack not in owners
        if users - removed:
            reason = f"which is used by {', '.join(sorted(users - removed))}"
        elif is_foreign:
            reason = f"which belongs to stack {volume.stack}"
        elif volume.project_path and (mounts is not None or volume.stack not in previews):
            reason = f"which holds {display(volume.project_path)}"
        elif volume.is_external or not volume.stack:
            reason = "which is external, or was not created by the stack"
        elif not volume.is_stack_owned:
            reason = "which is not named after the stack"
        elif mounts is not None and not _find_users(volume, mounts):
            reason = "which no selected service mounts, or only as an external volume"
            if volume.anonymous is not None:
                reason = "which is anonymous, and is not attached to a task of a selected service"
        else:
            deleted.append(volume)
            continue
        kept.append(KeptVolume(volume, reason, not is_foreign and set(view.services) <= removed))
    return VolumeSelection(tuple(deleted), tuple(kept))


def _find_users(volume: Volume, mounts: Mounts) -> set[str]:
    """Return the services that mount a volume. Several services can have the same template."""
    users = {service for service, source in mounts if source == volume.name}
    places = {(at.service_name, at.slot) for at in (*volume.locations, *volume.former_locations)}
    places |= {(at.service_name, at.slot) for at in volume.lost if at.service_name}
    for service, source in mounts if volume.anonymous is None else ():
        slots = [str(slot or SLOT) for name, slot in places or {(service, 0)} if name == service]
        if any(may_expand_to(source.replace(SLOT, slot), volume.name) for slot in slots):
            users.add(service)
    return users
