"""The condition of a service whose replicas a failover has left on one node."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import Incident
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import list_active
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.database.store.core.tables import View
from skep.manager.operations.rebalance.core.eligibility import find_obstacle
from skep.manager.orchestration.orchestrator.core.failover import find_sole_node
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot

# A node that reconnects soon after its loss keeps its tasks.
SPREAD_DELAY_S = 30.0


def check_spread(view: View, service: Service, now_ns: int) -> Iterator[Condition]:
    """Yield the service's condition, unless it does not apply."""
    key, name = f"spread/{service.id}", service.name
    if not service.needs_spreading:
        tasks = view.tasks_of_service(service.id) if view.get(Incident, key) else ()
        if len({task.node_id for task in tasks if is_running(task)}) > 1:
            yield Condition(key, State.HEALTHY, f"Service {name} runs on several nodes again")
        return
    snapshot = read_snapshot(view, service, now_ns)
    node = view.get(Node, find_sole_node(service, snapshot.tasks) or "")
    running = [task for task in snapshot.tasks if is_running(task)]
    is_updating = service.update is not None and service.update.state.is_active
    is_releasing = is_updating or list_active(view.releases_of(service.stack_id or ""))
    if node is None or is_releasing or len(running) < service.spec.replicas:
        yield Condition(key, State.UNKNOWN)
        return
    has_choice = any(
        other.id != node.id and snapshot.is_selected(other) for other in view.all(Node)
    )
    # A dependent runs wherever its owner does, for which the condition is reported.
    if not has_choice or all(task.owner_task_ids or snapshot.is_pinned(task) for task in running):
        return

    def describe() -> list[str]:
        remedy = "Skep moves one replica when another node can run it."
        if obstacle := find_obstacle(view, snapshot):
            remedy = f"Skep cannot move a replica, because {obstacle}."
        loss = f"A failover has moved them there. If {node.name} fails too, the service goes down."
        return [loss, remedy, "Details: skep node rebalance --dry-run"]

    title = f"All replicas of service {name} run on node {node.name}"
    yield Condition(key, State.FAILING, title, describe, SPREAD_DELAY_S)
