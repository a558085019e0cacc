"""Records that a failover has left all replicas of a service on one node.

The notifier reports such a service, and the rebalancer moves one of its tasks. Replicas that are
together for any other reason are left alone, so only a failover in progress sets the mark.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import NodeId
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.service import ServiceMode
from skep.manager.orchestration.orchestrator.core.plan import Plan
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot


def find_sole_node(service: Service, tasks: Iterable[Task]) -> NodeId | None:
    """Return the node that has all of a service's several replicas, ignoring lost tasks."""
    if not _has_several_replicas(service):
        return None
    placed = [task for task in tasks if task.is_wanted and task.node_id and task.lost_at_ns is None]
    node_ids, slots = {task.node_id for task in placed}, {task.slot for task in placed}
    return node_ids.pop() if len(node_ids) == 1 and len(slots) >= service.spec.replicas else None


def track_failover(snapshot: Snapshot, plan: Plan) -> Plan:
    """Add any change of `Service.needs_spreading` to a plan, and return the plan."""
    service, tasks = snapshot.service, snapshot.tasks
    if service.needs_spreading:
        # A task that becomes healthy on another node must trigger a pass.
        plan.is_settled = False
        node_ids = {task.node_id for task in tasks if is_running(task)}
        if len(node_ids) > 1 or not _has_several_replicas(service):
            plan.needs_spreading = False
    elif lost := {task.node_id for task in tasks if task.is_wanted and task.lost_at_ns is not None}:
        node_id = find_sole_node(service, tasks)
        if node_id is not None and lost != {node_id}:
            plan.needs_spreading, plan.is_settled = True, False
    return plan


def _has_several_replicas(service: Service) -> bool:
    is_active = not (service.is_stopped or service.is_removing)
    return is_active and service.spec.mode is ServiceMode.REPLICATED and service.spec.replicas > 1
