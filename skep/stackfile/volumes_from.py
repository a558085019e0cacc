"""Parses `volumes_from`, which gives a service the mounts of other services in the same file.

The services then share storage, so the scheduler colocates them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import normalize_path
from skep.stackfile import keys, nodes
from skep.stackfile.reader import Cursor

KEY = "volumes_from"
_REMEDY = "list a named volume under 'volumes' in both services"


class VolumeSource(NamedTuple):
    """An entry of `volumes_from`, such as "app:ro"."""

    key: str
    mode: str
    cursor: Cursor


def list_sources(service: Cursor) -> list[VolumeSource]:
    """Return the entries of a service's `volumes_from`. Raises an error if it is not a list."""
    entries = service.entries() if isinstance(service.node, nodes.Mapping) else []
    section = next((cursor for key, cursor in entries if key.text == KEY), None)
    sources = []
    for item in section.items() if section is not None and not section.is_null else ():
        key, _, mode = item.text().removeprefix("service:").partition(":")
        sources.append(VolumeSource(key, mode, item))
    return sources


def inherit_mounts(
    specs: Mapping[str, ServiceSpec], cursors: Mapping[str, Cursor], prefix: str
) -> dict[str, ServiceSpec]:
    """Return the specs with the mounts that they inherit, recording any errors.

    As in Docker, a service's own mount takes precedence over an inherited one with the same target,
    and a later entry over an earlier one.

    Args:
        specs: The services that were parsed, by full name.
        cursors: All enabled services, by full name.
        prefix: The prefix that turns a key into a full service name.
    """
    result = dict(specs)
    pending = {name: cursors[name].attempt_list(list_sources) for name in specs}
    pending = {name: sources for name, sources in pending.items() if sources}
    # Services that remain are in a cycle, which is reported as a dependency error.
    while ready := [
        name for name in pending if all(prefix + item.key not in pending for item in pending[name])
    ]:
        for name in ready:
            own = specs[name].task.run.mounts
            inherited: dict[str, Mount] = {}
            for source in pending.pop(name):
                if problem := _find_problem(source, specs[name], result, cursors, prefix):
                    source.cursor.source.problems.add(source.cursor.error(problem))
                elif (parent := result.get(prefix + source.key)) is not None:
                    inherited |= _inherit(source, parent)
            for mount in own:
                inherited.pop(normalize_path(mount.target), None)
            result[name] = with_value(specs[name], "task.run.mounts", (*own, *inherited.values()))
    return result


def _find_problem(
    source: VolumeSource,
    heir: ServiceSpec,
    specs: Mapping[str, ServiceSpec],
    cursors: Mapping[str, Cursor],
    prefix: str,
) -> str:
    key = source.key[:60]
    if key == "container" and prefix + key not in cursors:
        return f"'{KEY}' cannot refer to a container, which may be on any node; {_REMEDY}"
    if prefix + source.key not in cursors:
        hint = keys.did_you_mean(key, [name.removeprefix(prefix) for name in cursors])
        return f"'{KEY}' refers to service '{key}', which is undefined or disabled{hint}"
    if source.mode not in ("", "ro", "rw"):
        return f"invalid '{KEY}' mode '{source.mode[:40]}'; use 'ro' or 'rw'"
    if (parent := specs.get(prefix + source.key)) is None:
        return ""
    if {heir.task.engine, parent.task.engine} != {DOCKER}:
        return f"'{KEY}' requires both services to run containers; {_REMEDY}"
    mounts = _shareable(parent)
    overridden = {normalize_path(mount.target) for mount in heir.task.run.mounts}
    for mount in mounts:
        if not mount.source and normalize_path(mount.target) not in overridden:
            return (
                f"'{KEY}' cannot share the anonymous volume {mount.target[:80]} of '{key}'; "
                f"give it a name, as in 'data:{mount.target[:80]}'"
            )
    if not mounts:
        return (
            f"service '{key}' lists no volumes, and '{KEY}' cannot share the volumes that only its "
            f"image declares; {_REMEDY}"
        )
    return ""


def _shareable(spec: ServiceSpec) -> list[Mount]:
    kinds = (MountKind.VOLUME, MountKind.BIND)
    return [mount for mount in spec.task.run.mounts if mount.kind in kinds]


def _inherit(source: VolumeSource, parent: ServiceSpec) -> dict[str, Mount]:
    mounts = _shareable(parent)
    source.cursor.warn(
        f"only the volumes that '{source.key[:60]}' lists are shared; files in a volume that only "
        "its image declares will be missing"
    )
    return {
        normalize_path(mount.target): replace(
            mount,
            is_read_only=mount.is_read_only or source.mode == "ro",
            # Only the image of the other service populates the volume.
            is_no_copy=mount.kind is MountKind.VOLUME,
        )
        for mount in mounts
    }
