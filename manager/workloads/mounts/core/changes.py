"""Compares the data that services have with what their next specs mount.

This is the only place that decides whether a change separates a service from its data. It reads
the specs before and after, the volumes' bindings and the survey, but no history. A binding counts
in every condition, so a lost copy is guarded like a healthy one.
"""

from __future__ import annotations

import enum
import posixpath
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from skep.domain.base import lookup
from skep.domain.members import SLOT, find_slot_in_name
from skep.domain.options.templates import may_expand_to
from skep.domain.project import display
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED, Mount, MountKind, ProjectMount
from skep.domain.storage import (
    Storage,
    StorageKind,
    export_of,
    named_targets,
    normalize_path,
    retained_targets,
    storage_of,
    writable_storage_of,
    write_same_storage,
)
from skep.explain.text import join_names
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.mounts.core.file_reports import read_report
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.read_only import is_as_shipped
from skep.manager.workloads.resources.core.other_writers import has_same_image


class Action(enum.Enum):
    """What a change does with data that a service no longer finds. The data is never deleted."""

    REPLACE = "replace"
    """Other storage takes its place. Without a mount, that may be a volume of the image."""
    RELEASE = "release"
    """The service is not expected to need it."""


@dataclass(frozen=True)
class MountChange:
    """Data that a service's next spec does not have at the same path."""

    service: str
    target: str
    """The path in the task, or "" if only the bindings of a removed service are known."""
    previous: Storage
    next: Storage | None
    action: Action
    volumes: Sequence[Volume]
    """The rows of `previous`. Storage on an external server may have none."""

    def describe(self, view: View) -> str:
        """Say where the data stays, and how to get it back."""
        mount = self.previous.mount
        source = _name_source(mount)
        place = join_names(sorted(row.name for row in self.volumes) or [self.previous.name])
        if self.previous.kind is not StorageKind.BIND:
            place = source if mount.project else f"volume {place}"
        if nodes := {name for row in self.volumes for name in _list_nodes(view, row)}:
            place += f" on {join_names(sorted(nodes))}"
        if not self.target:
            return (
                f"{self.service} will start without the data that an earlier service with this "
                f"name left in {place}; to get it back, mount {source} again"
            )
        if mount.subpath and not mount.project:
            source += f" with the subpath {mount.subpath}"
        elif mount.driver_options:
            source += " with its previous options"
        remedy = f"mount {source} at {self.target} again"
        if self.target != normalize_path(mount.target):
            remedy = f"remove the mount at {self.target}"
        elif self.next is not None and self.next.name != self.previous.name:
            remedy += f", instead of {_name_source(self.next.mount)}"
        return (
            f"{self.service} will start without its data at {self.target}, which stays in "
            f"{place}; to get it back, {remedy}"
        )


def find_previous(
    view: View, stack: str, specs: Collection[ServiceSpec], removed: Collection[str] = ()
) -> dict[str, ServiceSpec]:
    """Return the spec that each of `specs` replaces, by the new name.

    A service that is down has its spec in the stack. A new service replaces one that is `removed`
    or down if it has the same storage or, because a file can rename a service and its volume at
    once, the same image and targets.
    """
    row, names = view.named(Stack, stack), {spec.name for spec in specs}
    known = {spec.name: spec for spec in (row.spec.services if row else ())}
    live = {name: found for name in (*names, *removed) if (found := view.named(Service, name))}
    known |= {name: service.spec for name, service in live.items()}
    previous = {name: known[name] for name in names & known.keys()}
    added = [spec for spec in specs if spec.name not in known]
    for old in (known[name] for name in removed if name in known):
        heirs = live[old.name].heirs if old.name in live else ()
        peers = [new for new in added if new.mode.is_job is old.mode.is_job]
        if successors := [n for n in peers if n.name in heirs or write_same_storage(old, n)]:
            previous |= {new.name: old for new in successors}
            continue
        for new in peers:
            if has_same_image(old, new) and named_targets(old) <= named_targets(new):
                previous.setdefault(new.name, old)
    return previous


class MountComparer:
    """Compares the mounts of the services that one change gives the new `specs`."""

    def __init__(self, tx: Transaction, specs: Collection[ServiceSpec], survey: PathSurvey) -> None:
        self._tx = tx
        self._specs = specs
        self._survey = survey

    def compare(self, old: ServiceSpec | None, new: ServiceSpec) -> Iterator[MountChange]:
        """Yield the data of a service that `new` does not have. `old` is None if it is unknown."""
        changes = [] if old is None or _is_same(old, new) else [*self._compare_targets(old, new)]
        yield from changes
        if not changes and self._tx.named(Service, new.name) is None:
            yield from self._list_leftovers(new, is_known=old is not None)

    def _compare_targets(self, old: ServiceSpec, new: ServiceSpec) -> Iterator[MountChange]:
        before, after = self._index_mounts(old), self._index_mounts(new)
        # New storage below a mount hides the data there. Shipped files are meant to.
        added = (at for at, items in after.items() if any(map(_may_start_empty, items)))
        for target in dict.fromkeys((*before, *added)):
            had, has = _resolve(before, target), _resolve(after, target)
            if not had or any(_has_same_files(a, b, target) for a in had for b in has):
                continue
            if (volumes := self._find_data(old, had[0])) is None:
                continue
            is_handed_over = target not in after and self._has_other_writer(new, had[0])
            is_needed = not (is_handed_over or _is_disposable(old, had[0]))
            action = Action.REPLACE if is_needed else Action.RELEASE
            yield MountChange(new.name, target, had[0], next(iter(has), None), action, volumes)

    def _list_leftovers(self, new: ServiceSpec, *, is_known: bool) -> Iterator[MountChange]:
        """Yield the data of a removed service with the same name, whose targets are unknown."""
        own = self._written.get(new.name, ())
        mounted = [item for items in self._index_mounts(new).values() for item in items]
        unused = (
            item for item in mounted if not any(_may_expand(item.name, row.name) for row in own)
        )
        empty = next(
            (s for s in unused if _may_start_empty(s) and not _is_disposable(new, s)), None
        )
        action = Action.RELEASE if is_known or empty is None else Action.REPLACE
        for row in own:
            if not (row.is_expired or any(_may_expand(item.name, row.name) for item in mounted)):
                yield MountChange(new.name, "", _as_storage(row), empty, action, (row,))

    def _index_mounts(self, spec: ServiceSpec) -> dict[str, list[Storage]]:
        """Map each target to its storage: none, one, or a volume and the host path behind it."""
        index = {normalize_path(mount.target): list[Storage]() for mount in spec.task.run.mounts}
        own = self._written.get(spec.name, ())
        anonymous = (_as_storage(row) for row in own if retained_targets(spec, (row,)))
        for storage in (*storage_of(spec), *anonymous):
            if storage.name:
                index.setdefault(normalize_path(storage.mount.target), []).append(storage)
        return index

    def _find_data(self, spec: ServiceSpec, storage: Storage) -> list[Volume] | None:
        """Return the rows of a service's storage, or None if the service has no data in it."""
        mount = storage.mount
        if storage.kind is StorageKind.SHARED:
            if not storage.is_writable or mount.driver != SHARED:
                return [] if storage.is_writable else None
            # The change itself may have recreated the row of a volume that a user has removed.
            return [
                row for row in self._tx.base.all(Volume) if _may_expand(storage.name, row.name)
            ] or None
        if mount.project and mount.kind is MountKind.VOLUME:
            path = mount.project.path
            if is_as_shipped(
                read_report(self._tx, self._survey, mount.source, mount.subpath, path)
            ):
                return None
        # Files that were imported or adopted have no service until a task is placed with them.
        writers = (spec.name, "") if storage.is_writable else (spec.name,)
        rows = {row.name: row for name in writers for row in self._written.get(name, ())}
        return [row for name, row in rows.items() if _may_expand(storage.name, name)] or None

    def _has_other_writer(self, spec: ServiceSpec, storage: Storage) -> bool:
        """Return whether a service gives up storage that another one continues to write to."""
        return storage.name in self._writable and not any(map(storage.overlaps, storage_of(spec)))

    @cached_property
    def _writable(self) -> set[str]:
        """The storage that the long-running services of the change write to."""
        specs = (spec for spec in self._specs if not spec.mode.is_job)
        return {storage.name for spec in specs for storage in writable_storage_of(spec)}

    @cached_property
    def _written(self) -> dict[str, list[Volume]]:
        """The local volumes and host paths that each service has had write access to."""
        written: dict[str, list[Volume]] = {}
        for row in self._tx.all(Volume):
            names = {at.service_name for at in row.ledger.bound if not at.is_read_only}
            for name in names:
                written.setdefault(name, []).append(row)
        return written


def _list_nodes(view: View, volume: Volume) -> Iterator[str]:
    yield from (node.name for at in volume.ledger.usable if (node := view.get(Node, at.node_id)))
    yield from (at.node_name for at in volume.ledger.losses if at.node_name)


def _name_source(mount: Mount) -> str:
    return display(mount.project.path) if mount.project else mount.source


def _is_same(old: ServiceSpec, new: ServiceSpec) -> bool:
    def identify(spec: ServiceSpec) -> object:
        task = spec.task
        return spec.name, spec.mode, task.run.mounts, task.scratch_volumes, task.engine

    return identify(old) == identify(new)


def _as_storage(row: Volume) -> Storage:
    if row.is_bind:
        mount = Mount(kind=MountKind.BIND, source=row.name, target="")
        return Storage(StorageKind.BIND, row.name, mount)
    target = row.anonymous.target if row.anonymous else ""
    project = ProjectMount(path=row.project_path) if row.project_path else None
    mount = Mount(kind=MountKind.VOLUME, source=row.name, target=target, project=project)
    return Storage(StorageKind.LOCAL, row.name, mount)


def _resolve(index: dict[str, list[Storage]], path: str) -> list[Storage]:
    """Return the storage of the innermost mount that contains a path."""
    while path not in index and path != "/":
        path = posixpath.dirname(path)
    return index.get(path, [])


def _has_same_files(old: Storage, new: Storage, path: str) -> bool:
    """Return whether two mounts have the same files at a path, in at least one slot."""
    if old.kind is not new.kind:
        return False
    if old.kind is StorageKind.BIND:
        return _may_expand(_locate(new, path), _locate(old, path))
    exports = export_of(old.mount), export_of(new.mount)
    is_same = exports[0] == exports[1] if any(exports) else _may_expand(new.name, old.name)
    return is_same and _locate(old, path) == _locate(new, path)


def _locate(storage: Storage, path: str) -> str:
    """Translate a path in a task to the path on the host, or in the volume."""
    root = storage.name if storage.kind is StorageKind.BIND else storage.mount.subpath
    return normalize_path(f"{root}/{posixpath.relpath(path, normalize_path(storage.mount.target))}")


def _may_expand(template: str, name: str) -> bool:
    if "{{" in template.replace(SLOT, "", 1):
        return template == name or may_expand_to(template, name)
    return template == name or find_slot_in_name(template, name) is not None


def _may_start_empty(storage: Storage) -> bool:
    project = storage.mount.project
    return storage.is_writable and not (project and (project.content or project.tracked_content))


def _is_disposable(spec: ServiceSpec, storage: Storage) -> bool:
    """Return whether storage starts empty by design."""
    if storage.kind is StorageKind.SHARED:
        return False
    is_memory = lookup(storage.mount.driver_options, "type") == "tmpfs"
    return is_memory or storage.mount.is_movable or not spec.mode.is_counted
