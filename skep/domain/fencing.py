"""Default fencing for services that are the only writer to shared storage.

A task on an unreachable node may still be writing, so it must not be replaced until it has stopped.
Managers therefore set `x-on-disconnect: stop-after` on such a service when it is deployed, unless
its spec opts out. The value is stored in the spec, so that upgrading Skep does not change running
services.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import SECOND_NS, replace
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import Fencing, ServiceMode, ServiceSpec, UpdateOrder
from skep.domain.storage import Storage, StorageKind, is_single_replica, writable_storage_of

DEFAULT_STOP_AFTER_NS = 300 * SECOND_NS
"""The task also stops if the cluster has no leader for this long, so the value must outlast the
reboot or upgrade of a single manager. Kubernetes tolerates an unreachable node for the same time.
"""


def storage_to_fence(spec: ServiceSpec, nodes: Iterable[Node]) -> list[Storage]:
    """Return the single-writer storage that requires fencing on failover.

    This is the shared storage of a single-replica service, or per-slot shared storage.
    """
    if spec.mode is not ServiceMode.REPLICATED:
        return []
    exclusive = [
        storage
        for storage in writable_storage_of(spec)
        if is_single_replica(spec) or ".Task.Slot" in storage.name
    ]
    has_bind = any(storage.kind is StorageKind.BIND for storage in exclusive)
    nodes = tuple(nodes) if has_bind else ()
    return [
        storage
        for storage in exclusive
        if storage.kind is StorageKind.SHARED
        or (storage.kind is StorageKind.BIND and _may_be_shared(nodes, storage.name))
    ]


def with_default_fencing(spec: ServiceSpec, nodes: Iterable[Node]) -> ServiceSpec:
    """Return the spec with default fencing applied, as it is stored on deploy.

    Fencing applies if the service has `storage_to_fence` and does not opt out.
    """
    spec = without_default_fencing(spec)
    return _fence(spec) if storage_to_fence(spec, nodes) else spec


def with_fencing_of(spec: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Copy the default fencing setting from `current` to the spec, unless the spec opts out.

    Scaling and restarts use this, because changing the fencing replaces all tasks.
    """
    spec = without_default_fencing(spec)
    return _fence(spec) if current.fencing is Fencing.DEFAULT else spec


def without_default_fencing(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec without default fencing, as the user wrote it."""
    if spec.fencing is not Fencing.DEFAULT:
        return spec
    task = spec.task
    # Any other value was set by a client that edited the stored spec.
    if task.stop_after_disconnect_ns == DEFAULT_STOP_AFTER_NS:
        task = replace(task, stop_after_disconnect_ns=None)
    return replace(spec, task=task, fencing=None)


def _may_be_shared(nodes: Iterable[Node], path: str) -> bool:
    """Return whether a path may be on shared storage.

    Automount points are included, because they may be network mounts.
    """
    return any(filesystem_of(node, path) is not Filesystem.LOCAL for node in nodes)


def _fence(spec: ServiceSpec) -> ServiceSpec:
    opts_out = spec.fencing is Fencing.KEEP or spec.update.order is UpdateOrder.START_FIRST
    if opts_out or spec.task.is_exclusive:
        return spec
    task = replace(spec.task, stop_after_disconnect_ns=DEFAULT_STOP_AFTER_NS)
    return replace(spec, task=task, fencing=Fencing.DEFAULT)
