"""Validates the node description that a worker reports, before it is stored.

Other nodes use parts of the description in firewall rules, commands and connections. Invalid fields
are dropped and listed in a node attribute. The description is not rejected, so that the node's
tasks keep running.
"""

from __future__ import annotations

import re
from typing import Any

from skep.domain.base import encode, pairs, replace
from skep.domain.mesh import MeshLocation, check_location
from skep.domain.rows.devices import (
    DEVICE_ID,
    DEVICE_KIND,
    DEVICE_PATH,
    DeviceInventory,
    NodeDevice,
)
from skep.domain.rows.images import PORT_ATTRIBUTE, image_port
from skep.domain.rows.nodes import NodeDescription
from skep.errors import Rejected

IGNORED_NOTE = "description.ignored"
"""Node attribute that lists the description fields dropped by the leader. Absent if all fields were
valid.
"""

# Ten times the largest description seen in practice. Every manager stores all descriptions.
DESCRIPTION_LIMIT_BYTES = 64 * 1024
# Encoding overhead per attribute, and space reserved for `IGNORED_NOTE`.
_NOTE_OVERHEAD_BYTES, _RESERVE_BYTES = 11, 1024

# Leaves space for the longest attributes.
_DEVICES_LIMIT_BYTES, _PATHS_LIMIT_BYTES = 28 * 1024, 8 * 1024

_WORD = re.compile(r"(?:[A-Za-z0-9][A-Za-z0-9_.-]{0,63})?")
# The total resources of 8,000 such nodes still fit in 64 bits.
_RESOURCE_LIMIT = 1 << 50


def sanitize_description(reported: NodeDescription) -> NodeDescription:
    """Return the description with its invalid parts removed and listed in `IGNORED_NOTE`."""
    valid: dict[str, Any] = {
        "address": reported.ip_address,
        "os": _word(reported.os),
        "arch": _word(reported.arch),
        "plane": _word(reported.plane),
        "engines": tuple(filter(_word, reported.engines)),
        "cpu_nano": _resource(reported.cpu_nano),
        "memory_bytes": _resource(reported.memory_bytes),
        "disk_bytes": _resource(reported.disk_bytes),
        "mesh": _location(reported.mesh),
        "inventory": _inventory(reported.inventory),
    }
    ignored = [name for name, value in valid.items() if value != getattr(reported, name)]
    notes = dict(reported.attributes)
    notes.pop(IGNORED_NOTE, None)
    if PORT_ATTRIBUTE in notes and image_port(reported.attributes) is None:
        del notes[PORT_ATTRIBUTE]
        ignored.append(PORT_ATTRIBUTE)
    used_bytes = len(encode(replace(reported, attributes=(), **valid))) + _RESERVE_BYTES
    fitting = _select_notes(notes, DESCRIPTION_LIMIT_BYTES - used_bytes)
    if len(fitting) < len(notes):
        ignored.append(f"{len(notes) - len(fitting)} oversized notes")
        notes = fitting
    if ignored:
        notes[IGNORED_NOTE] = f"the agent reported invalid values for {', '.join(ignored)}"
    return replace(reported, attributes=pairs(notes), **valid)


def _select_notes(notes: dict[str, str], free_bytes: int) -> dict[str, str]:
    """Return the attributes that fit in `free_bytes`, preferring shorter attributes."""
    sizes = {name: len(f"{name}{text}".encode()) for name, text in notes.items()}
    fitting = {}
    for name in sorted(notes, key=sizes.__getitem__):
        free_bytes -= sizes[name] + _NOTE_OVERHEAD_BYTES
        if free_bytes >= 0:
            fitting[name] = notes[name]
    return fitting


def _inventory(inventory: DeviceInventory) -> DeviceInventory:
    """Return the valid devices that fit, each once. Their names reach engines and messages."""
    devices: dict[str, NodeDevice] = {}
    free_bytes = _DEVICES_LIMIT_BYTES
    for device in filter(_is_valid_device, inventory.devices):
        free_bytes -= len(encode(device))
        if free_bytes >= 0:
            devices.setdefault(device.name, device)
    paths = inventory.paths
    if sum(map(len, paths)) > _PATHS_LIMIT_BYTES or not all(map(DEVICE_PATH.fullmatch, paths)):
        inventory = replace(inventory, lists_paths=False, paths=())
    return replace(inventory, devices=tuple(devices.values()))


def _is_valid_device(device: NodeDevice) -> bool:
    return (
        DEVICE_KIND.fullmatch(device.kind) is not None
        and all(map(DEVICE_ID.fullmatch, (device.id, *device.aliases)))
        and all(map(DEVICE_PATH.fullmatch, device.paths))
    )


def _location(location: MeshLocation | None) -> MeshLocation | None:
    try:
        if location is not None:
            check_location(location)
    except Rejected:
        return MeshLocation()
    return location


def _word(text: str) -> str:
    return text if _WORD.fullmatch(text) else ""


def _resource(amount: int) -> int:
    return amount if 0 <= amount <= _RESOURCE_LIMIT else 0
