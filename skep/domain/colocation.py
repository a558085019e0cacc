"""Which services of a stack must run on one node because they mount the same local storage.

The scheduler places tasks by these groups, and clients use them to say what a deploy means.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.filesystems import is_network_path
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import PortMode, ServiceSpec
from skep.domain.storage import Storage, StorageKind, storage_of


def local_storage_of(spec: ServiceSpec, nodes: Sequence[Node]) -> list[Storage]:
    """Return the storage of a service that is on one node and has the same name in every slot."""
    return [
        storage
        for storage in storage_of(spec)
        if storage.is_local
        and storage.name
        and "{{" not in storage.name
        and not (storage.kind is StorageKind.BIND and is_network_path(nodes, storage.name))
    ]


def shares_files(first: Storage, second: Storage) -> bool:
    """Whether two mounts are expected to show the same files. Host paths that are only read, such
    as a certificate bundle, are expected to exist on every node."""
    is_data = first.kind is not StorageKind.BIND or first.is_writable or second.is_writable
    return is_data and first.overlaps(second)


def must_spread(spec: ServiceSpec) -> bool:
    """Whether a service's spec requires or prefers its tasks to run on different nodes."""
    if not spec.mode.is_counted:
        return True
    placement = spec.task.placement
    limit = placement.max_replicas_per_node
    has_host_port = any(port.mode is PortMode.HOST for port in spec.ports)
    is_limited = limit is not None and limit < spec.replicas
    return spec.replicas > 1 and (is_limited or has_host_port or bool(placement.preferences))


def colocated_with(
    spec: ServiceSpec, stack: Iterable[ServiceSpec], nodes: Sequence[Node]
) -> list[ServiceSpec]:
    """Return the other services of the stack that should run on the same node as this one: those
    that share local storage with it, directly or through a third service. Services that
    `must_spread` belong to no group."""
    if must_spread(spec) or not (own := local_storage_of(spec, nodes)):
        return []
    remaining = {
        other.name: (other, local_storage_of(other, nodes))
        for other in stack
        if other.name != spec.name and not must_spread(other)
    }
    group: list[ServiceSpec] = []
    for reached in own:
        for other, mounts in tuple(remaining.values()):
            if any(shares_files(reached, storage) for storage in mounts):
                del remaining[other.name]
                group.append(other)
                own.extend(mounts)
    return group
