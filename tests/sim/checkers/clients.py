"""A simulated client, which checks that a service that is shown as healthy serves requests.

The client sends requests to every published port and virtual IP on every node that is shown as
ready. It follows the machine's applied rules to the process that has each backend's address, and
never consults the managers' records of those backends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, NetworkId, ServiceId
from skep.domain.messages.control import GetRequest
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service, Task
from skep.explain.state import describe_service
from skep.manager.database.store.core.tables import View
from skep.manager.server.node import ManagerNode
from tests.sim.cluster.daemon import DaemonState
from tests.sim.cluster.machine import Worker

# These are the limits in "Detection limits" in docs/contributing/internals.md.
DEGRADED_WITHIN_S = 15.0
"""The longest limit that does not depend on a check, which is that of a failed data path."""
UNKNOWN_WITHIN_S = 25.0
"""What is added to a check's own time if it has no result."""
INTERVAL_S = 1.0


class _Server(NamedTuple):
    """A live process."""

    worker: Worker
    assignment: Assignment


class _Machines:
    """The processes that exist at one instant."""

    def __init__(self, view: View, workers: Sequence[Worker]) -> None:
        servers = [_Server(w, assignment) for w in workers for assignment in w.host.assignments()]
        self.services = {server.assignment.task.service_id for server in servers}
        self.by_address: dict[tuple[NetworkId, str], list[_Server]] = {}
        for server in servers:
            attached = server.worker.kernel.attached.get(server.assignment.task.id)
            for item in attached.attachments if attached else ():
                self.by_address.setdefault((item.network_id, item.address), []).append(server)
        self.clients = {
            (server.worker.name, network_id)
            for (network_id, _), holders in self.by_address.items()
            for server in holders
            # A node loses access to a network when the managers delete its last task there.
            if view.get(Task, server.assignment.task.id) is not None
        }
        """The machines and networks on which a task could send a request."""


class ClientChecker:
    """Tracks how long each service has been failing requests while it is shown as healthy."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._checked_at = 0.0
        self._term = 0
        self._wrong_since: dict[ServiceId, float] = {}

    def check(self, leader: ManagerNode | None, workers: Sequence[Worker], now: float) -> None:
        """Send requests, if they are due. `leader` is None while no manager can commit promptly."""
        if leader is None or leader.leader.term != self._term:
            self._term = leader.leader.term if leader else 0
            self._wrong_since = {}
        if leader is None or leader.control is None or now - self._checked_at < INTERVAL_S:
            return
        self._checked_at = now
        view = leader.store.tables
        machines = _Machines(view, workers)
        entrances = [w for w in workers if _is_shown_as_ready(view, w)]
        previous, self._wrong_since = self._wrong_since, {}
        for service in view.all(Service):
            failure = next(_list_failures(view, service, entrances, machines), None)
            if failure is None:
                continue
            status = leader.control.reads._get_service(GetRequest(ref=service.id))
            if not status.running or describe_service(status).severity != "good":
                continue
            since = self._wrong_since[service.id] = previous.get(service.id, now)
            if now - since > _find_limit_s(service, workers):
                self._fail(
                    f"{service.name} is shown as converged, but has been failing requests since "
                    f"{since:.3f}: {failure}"
                )


def _is_shown_as_ready(view: View, worker: Worker) -> bool:
    node = view.get(Node, worker.node_id)
    return node is not None and node.is_responsive and node.description.address == worker.address


def _find_limit_s(service: Service, workers: Sequence[Worker]) -> float:
    """Return the documented limit. One cause can follow another, so their limits add up."""
    if (check := service.spec.task.run.health) is None:
        return DEGRADED_WITHIN_S
    can_check = all(worker.host.daemon.state is DaemonState.RUNNING for worker in workers)
    check_s = check.retries * (check.interval_ns + check.timeout_ns) / SECOND_NS
    return check_s + (DEGRADED_WITHIN_S if can_check else UNKNOWN_WITHIN_S)


def _list_failures(
    view: View, service: Service, entrances: Sequence[Worker], machines: _Machines
) -> Iterator[str]:
    """Describe the requests to a service that would fail."""
    if service.spec.mode.is_job or not service.spec.replicas or service.is_stopped:
        return
    if service.id not in machines.services:
        yield "it has no process"
    for worker in entrances:
        for route, network_id, backends in _list_routes(view, service, worker, machines):
            if not backends:
                yield f"{route} on {worker.name} has no backends"
            for address in backends:
                servers = machines.by_address.get((network_id, address), ())
                if not any(_responds(server, service, worker) for server in servers):
                    yield f"{route} on {worker.name} leads to {address}, which does not respond"


def _list_routes(
    view: View, service: Service, worker: Worker, machines: _Machines
) -> Iterator[tuple[str, NetworkId, tuple[str, ...]]]:
    """Yield the name, network and backends of each entry point of a service on a machine."""
    plan = worker.kernel.plan
    for port in plan.ports:
        if port.service_name == service.name and plan.ingress is not None:
            yield f"port {port.published}", plan.ingress.network_id, port.backends
    for vip in service.vips:
        network = view.get(Network, vip.network_id)
        if network is not None and (worker.name, network.id) in machines.clients:
            backends = plan.vips.get((network.vni or 0, vip.address))
            if backends is not None or not network.is_ingress:
                yield f"virtual IP {vip.address}", network.id, backends or ()


def _responds(server: _Server, service: Service, client: Worker) -> bool:
    task, overlay = server.assignment.task, client.overlay
    path = (client.name, server.worker.name)
    is_blocked = overlay is not None and not overlay.blocked.isdisjoint((path, path[::-1]))
    return task.service_id == service.id and not is_blocked and server.worker.host.responds(task.id)
