"""Determines whether a node can be rebooted, what that interrupts, and when it has recovered."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from skep.domain.base import lookup
from skep.domain.ingress import survives_drain
from skep.domain.rows.nodes import (
    BOOT_ATTRIBUTE,
    REBOOT_ATTRIBUTE,
    REBOOT_SUPPORTED,
    Availability,
    Node,
)
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.pool import POOL_ID, StoragePool
from skep.domain.rows.reboots import AvailableTasks, Interruption, InterruptionKind
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ServiceMode
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import may_get_traffic
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.storage.core.pool import is_healed
from skep.manager.workloads.resources.core.autolock import unlock_key
from skep.manager.workloads.resources.core.drains import list_drain_warnings, list_sleeper_warnings


def why_unsupported(node: Node) -> str:
    """Return why Skep cannot reboot a node, or "" if it can."""
    support = lookup(node.description.attributes, REBOOT_ATTRIBUTE)
    if node.description.address.startswith("127.") and support != REBOOT_SUPPORTED:
        return "it belongs to a local cluster, and shares this machine with the other nodes"
    if not node.runs_tasks:
        return "it has no agent; reboot it manually"
    if support != REBOOT_SUPPORTED or not lookup(node.description.attributes, BOOT_ATTRIBUTE):
        return "it was not set up by 'skep init' or 'skep join' under systemd; reboot it manually"
    return ""


def list_interruptions(view: View, node: Node, unreachable: Collection[str]) -> list[Interruption]:
    """Return what rebooting a node interrupts. `unreachable` has the IDs of lost managers."""
    effects = [
        *_describe_cluster(view, node, unreachable),
        *((InterruptionKind.SERVICES, text) for text in _describe_services(view, node)),
    ]
    return [Interruption(node_id=node.id, kind=kind, message=text) for kind, text in effects]


def _describe_cluster(
    view: View, node: Node, unreachable: Collection[str]
) -> Iterator[tuple[InterruptionKind, str]]:
    """Yield the effects of rebooting a node on the managers and on shared storage."""
    if node.control_address:
        managers = [row.id for row in view.all(Node) if row.control_address]
        remaining = sum(id_ != node.id and id_ not in unreachable for id_ in managers)
        if remaining <= len(managers) // 2:
            # Only a leader can select another relay.
            relay = ", and traffic that it relays between nodes may stop" if node.is_relay else ""
            yield (
                InterruptionKind.QUORUM,
                f"the cluster has no quorum while {node.name} reboots ({remaining} of "
                f"{len(managers)} managers remain): nothing can be deployed or rescheduled{relay}",
            )
        if unlock_key(view).unlock_key:
            yield (
                InterruptionKind.LOCKED_MANAGER,
                f"autolock is on: after {node.name} has rebooted, run 'skep unlock' on it",
            )
    pool = view.get(StoragePool, POOL_ID)
    if pool is not None and [brick.node_id for brick in pool.bricks] == [node.id]:
        yield (
            InterruptionKind.STORAGE,
            f"shared volumes are unavailable while {node.name} reboots: it has the only copy",
        )


def _describe_services(view: View, node: Node) -> Iterator[str]:
    tasks = [task for task in view.tasks_of_node(node.id) if may_get_traffic(task) and not task.run]
    if not tasks:
        if node.availability is Availability.ACTIVE:
            yield from list_sleeper_warnings(view, [node])
        return
    warnings = list_drain_warnings(view, [node])
    yield from warnings
    pinned = [task for task in tasks if task.pinned_node_id]
    for task in pinned:
        peers = view.tasks_of_service(task.service_id)
        if not any(_is_available(peer) and peer.node_id != node.id for peer in peers):
            yield f"{task.service_name} is down during the reboot: it runs only on {node.name}"
    if node.availability is Availability.PAUSE and (warnings or pinned):
        yield f"{node.name} is paused, so its stopped tasks do not restart there until it is active"


def is_storage_behind(view: View, node: Node) -> bool:
    """Return whether a node stores shared volumes, and their copies are not in sync."""
    pool = view.get(StoragePool, POOL_ID)
    if pool is None or not any(brick.node_id == node.id for brick in pool.bricks):
        return False
    return not is_healed(pool, {row.id: row for row in view.all(Node)})


def count_available(view: View, node: Node) -> tuple[AvailableTasks, ...]:
    """Return the number of available slots of each service that runs on a node."""
    tasks = (task for task in view.tasks_of_node(node.id) if _is_available(task) and not task.run)
    return tuple(
        AvailableTasks(
            service_id=id_,
            count=len({task.slot for task in _list_desired(view, id_) if _is_available(task)}),
        )
        for id_ in dict.fromkeys(task.service_id for task in tasks)
    )


def has_recovered(
    view: View, node: Node, before: AvailableTasks, is_reported: Callable[[Task], bool]
) -> bool:
    """Return whether a service is as available as it was before a node rebooted.

    `is_reported` returns whether a task's status is from its node's current session.
    """
    service = view.get(Service, before.service_id)
    if service is None or service.is_removing or service.is_stopped or service.one_off:
        return True
    tasks = _list_desired(view, service.id)
    up = [
        task
        for task in tasks
        if task.status.state is TaskState.COMPLETE
        or (_is_available(task) and (task.node_id != node.id or is_reported(task)))
    ]
    is_active = node.availability is Availability.ACTIVE
    if service.spec.mode is ServiceMode.GLOBAL:
        is_due = is_active or survives_drain(service.spec)
        is_due = is_due and read_snapshot(view, service, 0).is_selected(node)
        return not is_due or any(task.node_id == node.id for task in up)
    # Some slots may have to wait until the node is active.
    waiting = [task for task in tasks if not (is_active or task.node_id) and task.status.error]
    return len({task.slot for task in (*up, *waiting)}) >= min(before.count, service.spec.replicas)


def _list_desired(view: View, service_id: str) -> list[Task]:
    """Return a service's desired tasks. A canary task does not make its slot available."""
    service, tasks = view.get(Service, service_id), view.tasks_of_service(service_id)
    return [t for t in tasks if t.is_wanted and not (service and service.is_canary_task(t))]


def _is_available(task: Task) -> bool:
    return task.is_wanted and task.status.is_available and task.lost_at_ns is None
