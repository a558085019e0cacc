"""Selects the volumes that are deleted along with a stack, or with some of its services."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from skep.domain.groups import find_groups
from skep.domain.messages.control import StackView
from skep.domain.messages.files import VolumeView
from skep.domain.options.templates import may_expand_to
from skep.domain.releases import step_jobs
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import ServiceSpec


@dataclass(frozen=True)
class VolumeSelection:
    """The volumes of services that are removed."""

    deleted: tuple[Volume, ...]
    """The volumes that the stack has created, and that no other service uses."""
    notes: tuple[str, ...]
    """Why each of the other volumes is kept."""


@dataclass(frozen=True)
class FileScope:
    """The full names of the services in a project's files, whether or not they are deployed."""

    selected: frozenset[str]
    spared: frozenset[str]
    """The others, such as those of inactive profiles."""
    has_orphans: bool
    """Whether the services that are not in the files are selected too."""
    is_whole: bool
    """Whether the command names no services."""

    def covers(self, former_users: Collection[str]) -> bool:
        """Return whether a volume that no service uses any longer is selected."""
        if not former_users:
            return self.is_whole and not self.spared
        is_selected = self.has_orphans or not self.selected.isdisjoint(former_users)
        return is_selected and self.spared.isdisjoint(former_users)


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


def select_volumes(
    volumes: Iterable[VolumeView],
    stacks: Sequence[StackView],
    services: Sequence[str] = (),
    files: FileScope | None = None,
) -> VolumeSelection:
    """Select among the cluster's volumes those to delete with `stacks`, or with their `services`.

    A service that is down still uses the volumes of its spec. With `files`, a volume that has no
    user left belongs to the services that used it last.
    """
    owners = {view.stack.name for view in stacks}
    removed = {name for view in stacks for name in list_names(view, services)}
    specs = [spec for view in stacks for spec in view.stack.spec.services]
    deleted, notes = [], []
    for view in (view for view in volumes if not view.volume.is_bind):
        volume = view.volume
        users = {*view.services, *(spec.name for spec in specs if _may_use(spec, volume))}
        if files is not None and not users and volume.stack in owners:
            former = _list_former_users(volume)
            if not files.covers(former):
                user = ", ".join(sorted(former)) or "a service that is not selected"
                remedy = f"to delete it: skep volume rm {volume.name}"
                notes.append(f"kept volume {volume.name}, which may have data of {user}; {remedy}")
                continue
        elif users.isdisjoint(removed) and (services or volume.stack not in owners):
            continue
        if reason := _find_reason_to_keep(volume, users - removed, owners):
            notes.append(f"kept volume {volume.name}{reason}")
        else:
            deleted.append(volume)
    return VolumeSelection(tuple(deleted), tuple(notes))


def _list_former_users(volume: Volume) -> set[str]:
    if volume.anonymous is not None:
        return set(volume.anonymous.services)
    return {place.service_name for place in (*volume.locations, *volume.former_locations)} - {""}


def _may_use(spec: ServiceSpec, volume: Volume) -> bool:
    if volume.anonymous is not None:
        return spec.name in volume.anonymous.services
    return any(
        mount.source == volume.name
        or ("{{" in mount.source and _has_slot(spec, volume, mount.source))
        for mount in spec.task.run.mounts
    )


def _has_slot(spec: ServiceSpec, volume: Volume, template: str) -> bool:
    """Return whether a template names a volume. Several services can have the same template."""
    users = {location.service_name for location in volume.locations}
    return (not users or spec.name in users) and may_expand_to(template, volume.name)


def _find_reason_to_keep(volume: Volume, others: Collection[str], owners: Collection[str]) -> str:
    if others:
        return f", which is also used by {', '.join(sorted(others))}"
    if volume.stack and volume.stack not in owners:
        return f", which belongs to stack {volume.stack}"
    if volume.stack and volume.is_stack_owned:
        return ""
    reason = "its name does not have the stack prefix"
    if volume.is_external or not volume.stack:
        reason = "it is external, or the stack did not create it"
    return f": {reason}; to delete it: skep volume rm {volume.name}"
