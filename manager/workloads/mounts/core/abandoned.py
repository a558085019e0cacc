"""Finds the data that a deploy leaves behind."""

from __future__ import annotations

from collections.abc import Collection

from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import writable_storage_of
from skep.explain.abandoned import describe_abandoned_data
from skep.manager.database.store.core.tables import View

# Comparing the mounts of a service is slow, and nobody reads hundreds of warnings.
_NOTES_LIMIT = 50


def list_abandoned_data(
    view: View,
    specs: Collection[ServiceSpec],
    removed: Collection[str],
    released: Collection[str] = (),
) -> tuple[str, ...]:
    """Return warnings about the data that `specs` no longer mount. Call it before writing them.

    A new service is compared with the `removed` service that it replaces or that has a mount at the
    same target, because a file can rename a service and its volume at once. The `released` project
    paths are known to have no data.
    """
    volumes: dict[str, list[Volume]] = {}
    for volume in view.all(Volume):
        for name in {place.service_name for place in volume.locations}:
            volumes.setdefault(name, []).append(volume)
    pruned = [row for name in removed if (row := view.named(Service, name)) is not None]
    by_target = {s.mount.target: row for row in pruned for s in writable_storage_of(row.spec)}
    by_successor = {name: row for row in pruned for name in row.heirs}
    nodes, notes = tuple(view.all(Node)), list[str]()
    for spec in specs:
        targets = (by_target.get(mount.target) for mount in spec.task.run.mounts)
        old = view.named(Service, spec.name) or by_successor.get(spec.name)
        old = old or next(filter(None, targets), None)
        if len(notes) >= _NOTES_LIMIT or (old and _list_mounts(old.spec) == _list_mounts(spec)):
            continue
        rows = volumes.get(old.name if old else spec.name, [])
        notes += describe_abandoned_data(
            _omit(old.spec, released) if old else None, spec, rows, nodes
        )
    return tuple(notes[:_NOTES_LIMIT])


def _omit(spec: ServiceSpec, paths: Collection[str]) -> ServiceSpec:
    mounts = (m for m in spec.task.run.mounts if not (m.project and m.project.path in paths))
    return with_value(spec, "task.run.mounts", tuple(mounts)) if paths else spec


def _list_mounts(spec: ServiceSpec) -> object:
    return spec.task.run.mounts, spec.task.scratch_volumes, spec.task.engine
