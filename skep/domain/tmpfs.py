"""The size of tmpfs volumes.

Unlike a tmpfs mount, such a volume can outlive the task that wrote to it, as long as another task
mounts it, so the task's memory limit does not bound it.
"""

from __future__ import annotations

import re

from skep.domain.base import pairs, replace
from skep.domain.node_limits import DEFAULT_TMPFS_BYTES
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import Mount, MountKind

_SIZE = re.compile(r"size=([1-9][0-9]{0,14})([kmg]?)", re.IGNORECASE)


def measure_tmpfs_volume(mount: Mount) -> int | None:
    """Return the size of a tmpfs volume, None if it has no fixed size, or 0 for other mounts."""
    if (sizes := _list_sizes(mount)) is None:
        return 0
    match = _SIZE.fullmatch(sizes[-1]) if sizes else None
    return None if match is None else int(match[1]) * 1024 ** " kmg".index(match[2].lower() or " ")


def with_default_size(mount: Mount) -> Mount:
    """Return a mount as a deployer's task gets it: a tmpfs volume always has a size option."""
    if _list_sizes(mount) != []:
        return mount
    options = dict(mount.driver_options)
    options["o"] = f"{options.get('o', '')},size={DEFAULT_TMPFS_BYTES}".lstrip(",")
    return replace(mount, driver_options=pairs(options))


def with_default_sizes(spec: ServiceSpec) -> ServiceSpec:
    """Apply `with_default_size` to all mounts. Return the same object if nothing changes."""
    run = spec.task.run
    if (mounts := tuple(map(with_default_size, run.mounts))) == run.mounts:
        return spec
    return replace(spec, task=replace(spec.task, run=replace(run, mounts=mounts)))


def _list_sizes(mount: Mount) -> list[str] | None:
    """Return the options that set a tmpfs volume's size, or None for other mounts."""
    options = dict(mount.driver_options)
    if mount.kind is not MountKind.VOLUME or options.get("type") != "tmpfs":
        return None
    flags = options.get("o", "").split(",")
    return [flag for flag in flags if flag.startswith(("size", "nr_blocks"))]
