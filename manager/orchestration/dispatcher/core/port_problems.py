"""Attributes the failures of netproxies to the services that they affect."""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import NodeId
from skep.domain.messages.netproxy_errors import NetproxyError, all_ports_error
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.spec.service import PortMode
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.netproxies import NetproxyTracker
from skep.manager.orchestration.dispatcher.core.nodes import node_name

SILENT = all_ports_error(
    "its netproxy is not connected to any manager, so published ports may be unreachable on this "
    "node"
)


def port_problems(
    view: View, netproxies: NetproxyTracker, now: float, service_name: str, nodes: Sequence[NodeId]
) -> tuple[Problem, ...]:
    """Return the problems with a service's ports, each with the name of the affected node.

    `nodes` are the nodes that should be running a netproxy.
    """
    service = view.named(Service, service_name)
    node_errors = [*netproxies.errors_about(now, service_name).items()]
    if service is not None and service.spec.ports:
        node_errors += [
            (node_id, errors)
            for node_id, errors in (
                *netproxies.errors_about(now, None).items(),
                *((node_id, (SILENT,)) for node_id in netproxies.list_silent(now, nodes)),
            )
            if _is_published_on(view, service, node_id)
        ]
    named_errors = [
        (node_name(view, id_), error) for id_, errors in node_errors for error in errors
    ]
    named_errors.sort(key=lambda entry: (entry[0], entry[1].message))
    return tuple(port_problem(node, error) for node, error in named_errors)


def port_problem(node: str, error: NetproxyError) -> Problem:
    """Return the problem that a service's status shows for an error on the named node."""
    code = ProblemCode.PORT_HELD if error.is_port_held else ProblemCode.PORT
    ports = (("ports", str(error.port)),) if error.port in range(1, 65536) else ()
    return Problem(cause=Cause(code=code, details=(("node", node), *ports)), text=error.message)


def _is_published_on(view: View, service: Service, node_id: NodeId) -> bool:
    """Return whether a node should serve the service's ports.

    A host-mode port is open only on nodes that run one of the service's tasks.
    """
    ports = service.spec.ports
    return any(port.mode is PortMode.INGRESS for port in ports) or any(
        task.node_id == node_id and not task.is_terminal
        for task in view.tasks_of_service(service.id, include_extra=True)
    )
