"""Adds low disk space warnings to deploy responses."""

from __future__ import annotations

from typing import TypeVar

from skep.domain.base import Struct, pairs, replace
from skep.domain.messages.control import DeployStackResponse
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.manager.database.store.core.tables import View

R = TypeVar("R", bound=Struct)

# `skep node ls` lists all of them.
NODES_LIMIT = 5


def with_disk_alerts(view: View, response: R) -> R:
    """Add disk alerts for the deployed stack's current and candidate nodes.

    Responses to other requests are returned unchanged.
    """
    if not isinstance(response, DeployStackResponse):
        return response
    services = {spec.name for spec in response.stack.spec.services}
    alerts = [
        (node.name, node.description.disk_alert)
        for node in view.all(Node)
        if node.description.disk_alert and node.state is NodeState.READY
        if (response.created and node.availability is Availability.ACTIVE)
        or any(t.is_wanted and t.service_name in services for t in view.tasks_of_node(node.id))
    ]
    return replace(response, disk_alerts=pairs(sorted(alerts)[:NODES_LIMIT]))
