"""Anonymous volumes of a container, from its spec and from the image's `VOLUME` instructions."""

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
    """Return the normalized paths at which a container gets an anonymous volume.

    A mount in the spec overrides an image volume at the same path.
    """
    declared = {normalize_path(mount.target): is_anonymous(mount) for mount in mounts}
    targets = dict.fromkeys(map(normalize_path, image_volumes), True) | declared
    return sorted(target for target, has_volume in targets.items() if has_volume)


def name_volumes(task: Task, targets: list[str]) -> Pairs:
    """Return a volume name for each target, reusing the slot's retained volumes where possible.

    Raises:
        Rejected: There are more targets than managers can record.
    """
    if len(targets) > ANONYMOUS_VOLUMES_LIMIT:
        raise Rejected(
            f"container has {len(targets)} anonymous volumes, but at most "
            f"{ANONYMOUS_VOLUMES_LIMIT} can be retained; use named volumes, or set "
            "'x-scratch-volumes: true'"
        )
    retained = dict(task.volumes)
    return pairs(
        (target, retained.get(target) or anonymous_volume_name(task, target)) for target in targets
    )


def with_volumes(mounts: tuple[Mount, ...], volumes: Pairs) -> tuple[Mount, ...]:
    """Return the mounts with anonymous volumes replaced by the given (target, name) pairs."""
    by_target = {normalize_path(mount.target): mount for mount in mounts}
    for target, name in volumes:
        declared = by_target.get(target) or Mount(kind=MountKind.VOLUME, target=target)
        by_target[target] = replace(declared, source=name)
    return tuple(by_target.values()) if volumes else mounts


def generated_volumes(container: Mapping[str, Any]) -> Pairs:
    """Return a container's volumes that have engine-generated names, as (target, name) pairs.

    `container` is either an inspect response or an entry in a container listing.
    """
    return pairs(
        (normalize_path(mount["Destination"]), mount["Name"])
        for mount in container.get("Mounts") or ()
        if mount.get("Type") == "volume" and is_engine_generated(mount.get("Name", ""))
    )
