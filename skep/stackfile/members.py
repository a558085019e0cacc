"""Parses `x-members`, and applies its defaults to the settings that the file leaves unset.

The defaults are resolved here, so managers store an ordinary spec with `has_members` set.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from skep.domain.base import lookup, replace
from skep.domain.members import SLOT, has_slot
from skep.domain.options.members import LEADER_DEFAULTS
from skep.domain.options.option import with_value
from skep.domain.spec.modes import REPLICAS_LIMIT
from skep.domain.spec.service import (
    DOCKER,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
)
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.volumes import is_node_local
from skep.stackfile import keys, nodes
from skep.stackfile.health import read_check
from skep.stackfile.mounts import ParsedVolume, Volumes
from skep.stackfile.reader import Cursor, Fields

KEY = "x-members"
# A DNS label has at most 63 characters, including the hyphen and the slot number.
_STEM_LIMIT = 63 - len(f"-{REPLICAS_LIMIT}")


def with_members(spec: ServiceSpec, fields: Fields, stack_name: str) -> ServiceSpec:
    """Return the spec with the settings and defaults of `x-members`, except for its volumes."""
    settings = fields.read_settings(KEY, _read)
    if settings and spec.mode is ServiceMode.REPLICATED:
        settings |= _defaults(spec, fields, stack_name)
    for field, value in settings.items():
        spec = with_value(spec, field, value)
    return spec


def _read(cursor: Cursor) -> dict[str, Any]:
    if cursor.is_scalar:
        return {"has_members": True} if cursor.boolean() else {}
    fields = cursor.fields(keys.MEMBERS)
    leader = fields.read("leader", lambda child: read_check(child, LEADER_DEFAULTS), None)
    return {"has_members": True, "task.run.leader": leader}


def _is_set(fields: Fields, key: str, *path: str) -> bool:
    """Return whether the file has a value at a path, even one that selects Skep's default."""
    cursor = fields.get(key)
    for name in path:
        is_map = cursor is not None and isinstance(cursor.node, nodes.Mapping)
        entries = cursor.entries() if cursor is not None and is_map else []
        cursor = next((child for word, child in entries if word.text == name), None)
    return cursor is not None and not cursor.is_null


def _defaults(spec: ServiceSpec, fields: Fields, stack_name: str) -> dict[str, Any]:
    defaults: dict[str, Any] = {
        "update.order": spec.update.order or UpdateOrder.STOP_FIRST,
        "rollback.order": spec.rollback.order or UpdateOrder.STOP_FIRST,
    }
    if not _is_set(fields, "deploy", "placement", "max_replicas_per_node"):
        defaults["task.placement.max_replicas_per_node"] = 1
    container, key = spec.task.run.container, spec.name.removeprefix(f"{stack_name}_")
    if container.network_mode or container.uts:
        fields[KEY].warn(
            f"members do not get the hostnames {key}-N, because the service sets "
            f"'{'network_mode' if container.network_mode else 'uts'}'"
        )
    elif spec.task.engine != DOCKER:
        fields[KEY].note(
            f"processes have no separate hostname; members can reach each other as {spec.name}.N"
        )
    elif "hostname" not in fields:
        stem = re.sub("[^a-z0-9]+", "-", key.lower())[:_STEM_LIMIT].strip("-")
        defaults["task.run.container.hostname"] = f"{stem}-{SLOT}"
    elif container.hostname and "{{" not in container.hostname:
        fields["hostname"].warn(
            f"all members have this hostname; remove it, or add {SLOT} to tell them apart"
        )
    return defaults


def split_volumes(
    specs: Mapping[str, ServiceSpec], cursors: Mapping[str, Cursor], volumes: Volumes
) -> tuple[dict[str, ServiceSpec], Volumes]:
    """Give each member a separate volume in place of each writable volume with a default name.

    Errors are recorded.

    Args:
        specs: The services that were parsed, by full name, with all of their mounts.
        cursors: All enabled services, by full name.
        volumes: The stack's volumes.

    Returns:
        The specs and the volumes, with the new names.
    """
    writers = {
        mount.source: (spec, mount)
        for spec in specs.values()
        if spec.has_members and spec.mode is ServiceMode.REPLICATED
        for mount in _volume_mounts(spec)
        if not mount.is_read_only
    }
    names: dict[str, str] = {}
    for key, volume in volumes.by_key.items():
        if volume.name not in writers or not volume.has_default_name or has_slot(volume.name):
            continue
        spec, mount = writers[volume.name]
        if is_node_local(mount) and _has_device(mount):
            continue  # The data is in a host path, so this is equivalent to a bind mount.
        if problem := _find_problem(volume, spec, mount, specs.values(), volumes):
            cursors[spec.name].add_deploy_error(f"{KEY}: volume '{key[:60]}' {problem}")
        else:
            names[volume.name] = f"{volume.name}-{SLOT}"

    def rename(mount: Mount) -> Mount:
        is_split = mount.kind is MountKind.VOLUME and mount.source in names
        return replace(mount, source=names[mount.source]) if is_split else mount

    renamed = {
        name: with_value(spec, "task.run.mounts", tuple(map(rename, spec.task.run.mounts)))
        for name, spec in specs.items()
        if spec.has_members
    }
    by_key = {
        key: volume._replace(name=names.get(volume.name, volume.name))
        for key, volume in volumes.by_key.items()
    }
    return {**specs, **renamed}, Volumes(volumes.stack_name, by_key)


def _volume_mounts(spec: ServiceSpec) -> list[Mount]:
    return [mount for mount in spec.task.run.mounts if mount.kind is MountKind.VOLUME]


def _has_device(mount: Mount) -> bool:
    is_memory = lookup(mount.driver_options, "type") == "tmpfs"
    return bool(lookup(mount.driver_options, "device")) and not is_memory


def _find_problem(
    volume: ParsedVolume,
    spec: ServiceSpec,
    mount: Mount,
    stack: Iterable[ServiceSpec],
    volumes: Volumes,
) -> str:
    """Return why Skep cannot choose the names of the members' volumes, or "" if it can."""
    name, prefix = volume.name, f"{volumes.stack_name}_"
    for other in stack:
        if other is not spec and any(item.source == name for item in _volume_mounts(other)):
            return (
                f"is also mounted by service '{other.name.removeprefix(prefix)}', so it cannot be "
                f"split among the members; use separate volumes, or set 'name: {name}-{SLOT}' on "
                "it so that the same slots of both services share a volume, or "
                f"'name: {name}' to keep it whole"
            )
    if mount.driver != SHARED and not is_node_local(mount):
        return (
            f"is on external storage, which Skep cannot split among the members; set 'name: "
            f"{name}-{SLOT}' on it and add {SLOT} to its device, if it has one, or set 'name: "
            f"{name}' to let all members write to the same files"
        )
    for key, other_volume in volumes.by_key.items():
        if re.fullmatch(rf"{re.escape(name)}-[0-9]+", other_volume.name):
            return f"would give a member the same volume as '{key[:60]}'; rename one of them"
    return ""
