"""Reads CDI specifications, and tells devices from their names.

A specification lists names, not devices: NVIDIA's generator lists each card by index and by UUID,
and all cards again as "all". See https://github.com/cncf-tags/container-device-interface.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from skep.domain.base import Struct
from skep.domain.devices import ALL, GPU, NVIDIA_GPU
from skep.domain.rows.devices import DEVICE_DETAILS_LIMIT, DEVICE_ID, DEVICE_KIND, NodeDevice


class DeviceNode(msgspec.Struct, frozen=True, rename="camel"):
    """A device file that the engine creates in a container."""

    path: str
    host_path: str = ""
    type: str = ""
    major: int = 0
    minor: int = 0
    gid: int | None = None

    @property
    def source(self) -> str:
        """The path on the host."""
        return posixpath.normpath(self.host_path or self.path)


class HostMount(msgspec.Struct, frozen=True, rename="camel"):
    """A host path that the engine mounts in a container."""

    host_path: str
    options: tuple[str, ...] | None = None


class _Edits(msgspec.Struct, frozen=True, rename="camel"):
    env: tuple[str, ...] | None = None
    device_nodes: tuple[DeviceNode, ...] | None = None
    mounts: tuple[HostMount, ...] | None = None
    additional_gids: tuple[int, ...] | None = None
    hooks: Any = None
    net_devices: Any = None


class _Device(msgspec.Struct, frozen=True, rename="camel"):
    name: str | int
    container_edits: _Edits


class _Specification(msgspec.Struct, frozen=True, rename="camel"):
    cdi_version: str
    kind: str
    devices: tuple[_Device, ...]
    container_edits: _Edits | None = None


class CdiName(Struct, frozen=True, kw_only=True):
    """One name in a specification, with everything that the engine does for it."""

    kind: str
    id: str
    identity: frozenset[str]
    """The host paths of its own device nodes or, if it has none, a description of its edits."""
    nodes: tuple[DeviceNode, ...] = ()
    mounts: tuple[HostMount, ...] = ()
    env: tuple[str, ...] = ()
    gids: tuple[int, ...] = ()

    @property
    def name(self) -> str:
        """The qualified name."""
        return f"{self.kind}={self.id}"

    @property
    def exposes_host(self) -> bool:
        """Whether a container gets host files, other than those that a GPU's driver needs."""
        is_gpu = self.kind.endswith(f"/{GPU}")
        return any(node.type == "b" for node in self.nodes) or any(
            not (is_gpu and (mount.host_path.startswith("/dev/") or "ro" in (mount.options or ())))
            for mount in self.mounts
            # NVIDIA's generator also mounts the sockets of the driver's daemons.
            if not (self.kind == NVIDIA_GPU and "/nvidia-" in mount.host_path)
        )


def parse_specification(document: object) -> list[CdiName]:
    """Return the names in a decoded JSON or YAML file. Raises ValueError if it is invalid."""
    try:
        specification = msgspec.convert(document, _Specification)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    if not DEVICE_KIND.fullmatch(specification.kind):
        raise ValueError("the kind must have the form vendor.com/class")
    common, names = specification.container_edits or _Edits(), []
    for device in specification.devices:
        if not DEVICE_ID.fullmatch(str(device.name)):
            raise ValueError(f"invalid device name {str(device.name)[:40]!r}")
        own = device.container_edits
        names.append(
            CdiName(
                kind=specification.kind,
                id=str(device.name),
                identity=frozenset([node.source for node in own.device_nodes or ()] or [repr(own)]),
                nodes=(*(common.device_nodes or ()), *(own.device_nodes or ())),
                mounts=(*(common.mounts or ()), *(own.mounts or ())),
                env=(*(common.env or ()), *(own.env or ())),
                gids=(*(common.additional_gids or ()), *(own.additional_gids or ())),
            )
        )
    return names


def merge_directories(directories: Iterable[Sequence[CdiName]]) -> tuple[list[CdiName], list[str]]:
    """Return the names that an engine can resolve, and the names that are in conflict.

    A later directory takes precedence. Within one directory, a repeated name is unusable.
    """
    merged: dict[str, CdiName | None] = {}
    for directory in directories:
        seen: dict[str, CdiName | None] = {}
        for entry in directory:
            seen[entry.name] = None if entry.name in seen else entry
        merged |= seen
    return list(filter(None, merged.values())), [name for name in merged if merged[name] is None]


def group_devices(names: Iterable[CdiName]) -> list[NodeDevice]:
    """Return the distinct devices that these names refer to."""
    by_kind: dict[str, list[CdiName]] = {}
    for entry in names:
        by_kind.setdefault(entry.kind, []).append(entry)
    return [device for kind in sorted(by_kind) for device in _group_kind(kind, by_kind[kind])]


def _group_kind(kind: str, names: Sequence[CdiName]) -> Iterator[NodeDevice]:
    groups: dict[frozenset[str], list[str]] = {}
    for entry in [entry for entry in names if entry.id != ALL] or names:
        groups.setdefault(entry.identity, []).append(entry.id)
    # A card that has partitions, such as 0:0 and 0:1, cannot be used as a whole.
    partitioned = {entry.id.partition(":")[0] for entry in names if _is_partition(entry.id)}
    groups = {key: ids for key, ids in groups.items() if partitioned.isdisjoint(ids)}
    unions = {key: ids for key, ids in groups.items() if _is_union(key, groups)}
    singles = {key: ids for key, ids in groups.items() if key not in unions}
    for key, ids in singles.items():
        ranked = sorted(ids, key=lambda id_: id_.isdecimal() or _is_partition(id_))
        aliases = (*ranked[1:], *(id_ for union in unions if key < union for id_ in unions[union]))
        # All AMD cards have /dev/kfd, and all partitions have their card's node.
        siblings = (other for other in singles if not (other <= key or key <= other))
        paths = sorted(path for path in key.difference(*siblings) if path.startswith("/"))
        yield NodeDevice(
            kind=kind,
            id=ranked[0],
            aliases=aliases[:DEVICE_DETAILS_LIMIT],
            paths=tuple(paths[:DEVICE_DETAILS_LIMIT]),
        )


def _is_partition(id_: str) -> bool:
    card, colon, number = id_.partition(":")
    return bool(colon) and card.isdecimal() and number.isdecimal()


def _is_union(key: frozenset[str], groups: Mapping[frozenset[str], object]) -> bool:
    return frozenset[str]().union(*(other for other in groups if other < key)) == key
