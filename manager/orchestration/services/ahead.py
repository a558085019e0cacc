"""Holds the slots that belong to nodes that are ahead of the managers.

The database is outdated for such a slot, so nothing may replace its task, and its service's update
waits. A node's report is untrusted: it cannot hold a slot that another worker vouches for.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.release_digest import release_digest
from skep.domain.rows.holds import ServiceHold
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.positions import HeldTask
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction


def sync_holds(tx: Transaction, service_id: str, node_ids: Iterable[str]) -> None:
    """Make a service's holds match those of the given nodes that are ahead."""
    service = tx.get(Service, service_id)
    if service is None:
        return
    holds = [hold for hold in service.holds if hold.node_id is None]
    for node in filter(None, (tx.get(Node, node_id) for node_id in sorted(node_ids))):
        if node.is_ahead and (slots := _list_held_slots(tx, service, node)):
            hold = ServiceHold(
                operation_id="",
                reason=f"node {node.name} is ahead of the managers; see 'skep node ls'",
                slots=slots,
                is_ordered=False,
                node_id=node.id,
            )
            holds.append(hold)
    if set(holds) != set(service.holds):
        tx.update(replace(service, holds=tuple(holds), hold_ended_at_ns=tx.now_ns))


def _list_held_slots(view: View, service: Service, node: Node) -> tuple[int, ...]:
    # The slots of a global service never leave their nodes.
    if not service.spec.mode.is_counted:
        return ()
    latest = _find_latest_tasks(view, service)
    slots = {task.slot for task in list_claims(view, service, node)}
    if slots and service.spec.replicas <= 1:
        slots.update((1, *latest))
    if has_writable_storage(service.spec, latest.values()):
        slots.update(slot for slot, task in latest.items() if task.node_id == node.id)
    tasks = view.tasks_of_service(service.id)
    slots.update(task.slot for task in tasks if task.node_id == node.id and not task.is_terminal)
    return tuple(sorted(slots))


def list_claims(view: View, service: Service, node: Node) -> list[HeldTask]:
    """Return the credible reports of a node about a service's tasks that the database is missing.

    A worker that has the slot and is not ahead would have been told if the slot had moved. A
    manager's agent may have been reverted along with the manager.
    """
    reported = () if node.newer_state is None else node.newer_state.tasks
    claims = [t for t in reported if t.service_name == service.name and not view.get(Task, t.id)]
    claims = [t for t in claims if not is_superseded(view, service, node, t)]
    confirmed = {
        slot
        for slot, task in (_find_latest_tasks(view, service) if claims else {}).items()
        if (other := view.get(Node, task.node_id or ""))
        and other.is_responsive
        and other.role is NodeRole.WORKER
    }
    if confirmed and service.spec.replicas <= 1:
        return []
    return [claim for claim in claims if claim.slot not in confirmed]


def is_superseded(view: View, service: Service, node: Node, held: HeldTask) -> bool:
    """Return whether the database knows what became of a slot after one of its tasks finished."""
    if held.is_live:
        return False
    latest = _find_latest_tasks(view, service).get(held.slot)
    return (latest is not None and latest.created_at_ns > held.created_at_ns) or any(
        old.node_id == node.id and old.retained_at_ns > held.created_at_ns
        for volume in view.all(Volume)
        if service.name in volume.ledger.services
        for old in volume.ledger.old_copies
    )


def _find_latest_tasks(view: View, service: Service) -> dict[int, Task]:
    tasks = sorted(view.tasks_of_service(service.id), key=lambda task: task.created_at_ns)
    return {task.slot: task for task in tasks if task.node_id is not None}


def is_release_ahead(view: View, spec: ServiceSpec) -> bool:
    """Return whether a node that is ahead already runs this release of a service."""
    states = filter(None, (node.newer_state for node in view.all(Node)))
    tasks = [task for state in states for task in state.tasks if task.service_name == spec.name]
    return any(task.release == release_digest(spec) for task in tasks)
