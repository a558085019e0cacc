"""Anonymous volumes of a container: those that its spec declares, and its image's `VOLUME`s."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from skep.domain.base import Pairs, pairs, replace
from skep.domain.rows.objects import Task
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import (
    ANONYMOUS_VOLUMES_LIMIT,
    anonymous_volume_name,
    is_anonymous,
    is_engine_generated,
    normalize_path,
)
from skep.errors import Rejected


def anonymous_targets(mounts: Iterable[Mount], image_volumes: Iterable[str]) -> list[str]:
    """Return the normalized paths at which a container gets an anonymous volume. Any mount of the
    spec replaces the image's volume at the same path."""
    declared = {normalize_path(mount.target): is_anonymous(mount) for mount in mounts}
    targets = dict.fromkeys(map(normalize_path, image_volumes), True) | declared
    return sorted(target for target, has_volume in targets.items() if has_volume)


def name_volumes(task: Task, targets: list[str]) -> Pairs:
    """Return the volume for each target of a task that retains them: the one that its slot has, or
    a new one.

    Raises:
        Rejected: There are more targets than managers record.
    """
    if len(targets) > ANONYMOUS_VOLUMES_LIMIT:
        raise Rejected(
            f"its container has {len(targets)} anonymous volumes, and at most "
            f"{ANONYMOUS_VOLUMES_LIMIT} can be retained; use named volumes, or set "
            "'x-scratch-volumes: true'"
        )
    retained = dict(task.volumes)
    return pairs((at, retained.get(at) or anonymous_volume_name(task, at)) for at in targets)


def with_volumes(mounts: tuple[Mount, ...], volumes: Pairs) -> tuple[Mount, ...]:
    """Return the mounts with these volumes, as (target, name), in place of anonymous ones."""
    by_target = {normalize_path(mount.target): mount for mount in mounts}
    for target, name in volumes:
        declared = by_target.get(target) or Mount(kind=MountKind.VOLUME, target=target)
        by_target[target] = replace(declared, source=name)
    return tuple(by_target.values()) if volumes else mounts


def generated_volumes(container: Mapping[str, Any]) -> Pairs:
    """Return the volumes that the engine has named, as (target, name), from a container's details
    or its entry in a listing."""
    return pairs(
        (normalize_path(mount["Destination"]), mount["Name"])
        for mount in container.get("Mounts") or ()
        if mount.get("Type") == "volume" and is_engine_generated(mount.get("Name", ""))
    )
