"""Warnings about the data that a service leaves behind when its mounts change."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from skep.domain.base import lookup
from skep.domain.members import SLOT, find_slot_in_name
from skep.domain.project import display
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import (
    Storage,
    StorageKind,
    normalize_path,
    retained_targets,
    storage_of,
)

_NAMES_LIMIT = 5


def describe_abandoned_data(
    old: ServiceSpec | None, new: ServiceSpec, volumes: Sequence[Volume], nodes: Sequence[Node]
) -> list[str]:
    """Name the data that `old` has written and `new` will not find, and how to get it back.

    Without `old`, this is the data of a removed service that had the same name.
    """
    writer = (old or new).name
    own = [
        volume
        for volume in volumes
        if any(at.service_name == writer and not at.is_read_only for at in volume.locations)
    ]
    if old is None:
        return list(_describe_leftovers(new, own, nodes))
    lines: list[str] = []
    mounted = [storage for storage in storage_of(new) if storage.name]
    for storage in storage_of(old):
        if storage.name and not storage.is_behind_volume:
            lines += _describe_change(new, storage, mounted, own, nodes)
    dropped = retained_targets(old, own) - retained_targets(new, own)
    for volume in own if dropped else ():
        if volume.anonymous is None or (target := volume.anonymous.target) not in dropped:
            continue
        if not any(storage.name == volume.name for storage in mounted):
            lines.append(
                f"warning: {new.name} will start without its data at {target}, which stays in "
                f"volume {volume.name}{_locate([volume], nodes)}; to get it back, mount that "
                f"volume at {target}"
            )
    return lines


def _describe_change(
    new: ServiceSpec,
    old: Storage,
    mounted: Sequence[Storage],
    volumes: Sequence[Volume],
    nodes: Sequence[Node],
) -> Iterator[str]:
    target = normalize_path(old.mount.target)
    same = [storage for storage in mounted if _has_files_of(storage, old)]
    if any(normalize_path(storage.mount.target) == target for storage in same):
        return
    rows = [volume for volume in volumes if old.may_be(volume.name)]
    if not rows and (old.kind is StorageKind.LOCAL or not old.is_writable):
        return  # No task has written to it.
    names = ", ".join(sorted(row.name for row in rows)[:_NAMES_LIMIT]) or old.name
    place = names if old.kind is StorageKind.BIND else f"volume {names}"
    source = old.mount.source
    if old.mount.project is not None:
        source = display(old.mount.project.path)
    elif old.mount.subpath:
        source += f" with the subpath {old.mount.subpath}"
    if device := _device_of(old):
        source += f" with the device {device}"
    is_moved = f" and is now mounted at {same[0].mount.target}" if same else ""
    yield (
        f"warning: {new.name} will start without its data at {target}, which stays in {place}"
        f"{_locate(rows, nodes)}{is_moved}; to get it back, mount {source} at {target} again"
    )


def _has_files_of(new: Storage, old: Storage) -> bool:
    """Return whether a mount has the same files as an earlier one, in at least one slot."""
    # The engine ignores new options for a local volume that exists.
    is_same_device = old.kind is not StorageKind.SHARED or _device_of(new) == _device_of(old)
    return (
        (new.kind, new.mount.subpath) == (old.kind, old.mount.subpath)
        and not new.is_behind_volume
        and is_same_device
        and _may_name(new, old.name)
    )


def _may_name(storage: Storage, name: str) -> bool:
    if "{{" in storage.name.replace(SLOT, "", 1):
        return storage.name == name or storage.may_be(name)
    return storage.name == name or find_slot_in_name(storage.name, name) is not None


def _device_of(storage: Storage) -> str:
    return lookup(storage.mount.driver_options, "device") or ""


def _describe_leftovers(
    new: ServiceSpec, volumes: Sequence[Volume], nodes: Sequence[Node]
) -> Iterator[str]:
    mounted = storage_of(new)
    for volume in sorted(volumes, key=lambda volume: volume.name)[:_NAMES_LIMIT]:
        is_kept = retained_targets(new, [volume]) or any(_may_name(s, volume.name) for s in mounted)
        if not (is_kept or volume.is_expired):
            place = volume.name if volume.is_bind else f"volume {volume.name}"
            yield (
                f"warning: {new.name} will start without the data that an earlier service with "
                f"this name left in {place}{_locate([volume], nodes)}; to get it back, mount "
                f"{volume.name} again"
            )


def _locate(volumes: Sequence[Volume], nodes: Sequence[Node]) -> str:
    node_ids = {place.node_id for volume in volumes for place in volume.locations}
    names = sorted(node.name for node in nodes if node.id in node_ids)[:_NAMES_LIMIT]
    return f" on {', '.join(names)}" if names else ""
