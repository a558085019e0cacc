"""The conditions of nodes, managers, disks and certificates."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial

from skep.domain import ingress
from skep.domain.base import lookup
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Cluster, Service, Task
from skep.domain.rows.outages import OutageStage
from skep.explain import datapaths, outages
from skep.explain.host_networks import describe_conflicts
from skep.explain.mass_loss import list_mass_loss_warnings
from skep.explain.recovery import describe_ahead, describe_unknown
from skep.explain.text import format_utc, join_names
from skep.manager.cluster.certificates.core import plan
from skep.manager.cluster.certificates.core.expiry import list_expirations
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.controllers.notifications.core.diagnosis import describe_service
from skep.manager.controllers.notifications.core.outbox import DESCRIBED_LIMIT
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import is_running

# Long enough for an agent to restart, and for most of the node's tasks to be replaced.
NODE_DELAY_S = 15.0
# If the whole machine is lost, its node is marked as down within this time by default. With a
# longer node timeout, the threat to the quorum is reported first.
MANAGER_DELAY_S = 30.0
# Garbage collection may free enough space.
DISK_DELAY_S = 30.0
# Traffic is rerouted within seconds, so a brief failure needs no message.
PATHS_DELAY_S = 15.0
# Long enough for the other nodes to register, so that they share a message.
REVERT_DELAY_S = 3.0

_RENEWAL_ADVICE = {
    "ca": "Rotate it",
    "node": "It was not renewed. Check the node's logs",
    "user": "Issue a new one",
    "ingress": "Details",
}


def observe_nodes(view: View, unreachable: Collection[str], now_ns: int) -> Iterator[Condition]:
    """Yield the conditions of all nodes. `unreachable` has the node IDs of lost managers."""
    yield from _check_reverts(view)
    yield _check_mass_loss(view)
    for node in tuple(view.all(Node)):
        yield _check_node(view, node, unreachable, now_ns)
        yield _check_disk(node)
        yield _check_paths(node)
        yield _check_conflicts(node)
        yield _check_outages(node)
        # The state of a node that runs tasks reflects only its agent.
        if node.control_address and node.runs_tasks:
            yield _check_manager(view, node, unreachable)


def _check_reverts(view: View) -> Iterator[Condition]:
    for node in tuple(view.all(Node)):
        if node.is_ahead:
            title = f"Node {node.name} is ahead of the managers"
            details = [describe_ahead((node.name,))]
            yield Condition(f"ahead/{node.id}", State.FAILING, title, details.copy, REVERT_DELAY_S)
    for cluster in tuple(view.all(Cluster)):
        if cluster.unknown_nodes:
            title = "Unknown nodes are trying to connect"
            details = [describe_unknown(cluster.unknown_nodes)]
            yield Condition("unknown-nodes", State.FAILING, title, details.copy, REVERT_DELAY_S)


def _check_mass_loss(view: View) -> Condition:
    if details := list_mass_loss_warnings(view.all(Node)):
        title = "Most nodes were lost at once, so replacements are paced"
        return Condition("mass-loss", State.FAILING, title, details.copy, NODE_DELAY_S)
    return Condition("mass-loss", State.HEALTHY, "Replacements are no longer paced")


def _check_node(view: View, node: Node, unreachable: Collection[str], now_ns: int) -> Condition:
    key, subject = f"node/{node.id}", f"{'Node' if node.runs_tasks else 'Manager'} {node.name}"
    if node.state is NodeState.UNKNOWN or node.is_unresponsive or node.is_rebooting:
        return Condition(key, State.UNKNOWN)
    if node.state is NodeState.READY:
        return Condition(key, State.HEALTHY, f"{subject} has recovered")
    describe = partial(_describe_loss, view, node, unreachable, now_ns)
    return Condition(key, State.FAILING, f"{subject} is down", describe, NODE_DELAY_S)


def _describe_loss(view: View, node: Node, unreachable: Collection[str], now_ns: int) -> list[str]:
    lines = ["It has stopped sending heartbeats. Check the machine and its network."]
    if node.id in unreachable:
        lines += _describe_quorum(view, unreachable)
    service_ids = {task.service_id for task in view.tasks_of_node(node.id) if _is_lost(task)}
    services = filter(None, (view.get(Service, service_id) for service_id in service_ids))
    down: list[Service] = []
    running: list[Service] = []
    for service in sorted(services, key=lambda service: service.name):
        if not (service.spec.mode.is_job or service.is_stopped or service.is_removing):
            is_up = any(map(is_running, view.tasks_of_service(service.id)))
            (running if is_up else down).append(service)
    for label, group in (("Services down", down), ("Running on other nodes", running)):
        if group:
            lines.append(f"{label}: {join_names([service.name for service in group])}")
    for service in down[:DESCRIBED_LIMIT]:
        lines += ["", *describe_service(view, service, now_ns)]
    return lines


def _is_lost(task: Task) -> bool:
    return not task.is_extra and (task.lost_at_ns is not None or not task.is_terminal)


def _check_manager(view: View, node: Node, unreachable: Collection[str]) -> Condition:
    key = f"manager/{node.id}"
    if node.id not in unreachable:
        return Condition(key, State.HEALTHY, f"Manager {node.name} has recovered")
    if node.state is not NodeState.READY or node.is_rebooting:
        return Condition(key, State.UNKNOWN)
    describe = partial(_describe_quorum, view, unreachable)
    return Condition(key, State.FAILING, f"Manager {node.name} is down", describe, MANAGER_DELAY_S)


def _describe_quorum(view: View, unreachable: Collection[str]) -> list[str]:
    managers = [node.id for node in view.all(Node) if node.control_address]
    reachable = sum(node_id not in unreachable for node_id in managers)
    return [
        f"{reachable} of {len(managers)} managers are reachable, and the cluster needs "
        f"{len(managers) // 2 + 1}. Details: skep cluster status"
    ]


def _check_paths(node: Node) -> Condition:
    key = f"paths/{node.id}"
    if not node.is_responsive:
        return Condition(key, State.UNKNOWN)
    if not node.path_faults:
        title = f"Node {node.name} has no failed or lossy data paths anymore"
        return Condition(key, State.HEALTHY, title, delay_s=PATHS_DELAY_S)
    kind = "failed" if any(fault.state.is_failed for fault in node.path_faults) else "lossy"
    problem = "is isolated from other nodes" if node.is_isolated else f"has {kind} data paths"
    details = [*datapaths.describe_node(node), "Details: skep network doctor"]
    return Condition(key, State.FAILING, f"Node {node.name} {problem}", details.copy, PATHS_DELAY_S)


def _check_conflicts(node: Node) -> Condition:
    key = f"conflicts/{node.id}"
    if node.state is not NodeState.READY:
        return Condition(key, State.UNKNOWN)
    if details := [*describe_conflicts(node)]:
        title = f"A network of node {node.name} conflicts with Skep's"
        return Condition(key, State.FAILING, title, details.copy, PATHS_DELAY_S)
    title = f"Node {node.name} has no conflicting networks anymore"
    return Condition(key, State.HEALTHY, title, delay_s=PATHS_DELAY_S)


def _check_outages(node: Node) -> Condition:
    key = f"outage/{node.id}"
    if node.is_responsive and not node.outages:
        return Condition(key, State.HEALTHY, f"All components of node {node.name} work again")
    lasting = [item for item in node.current_outages if item.stage is OutageStage.LASTING]
    if not lasting:
        return Condition(key, State.UNKNOWN)
    title = f"Node {node.name}: {outages.summarize_node(node)}"
    details = [*outages.describe_node(node), f"Its tasks: skep node ps {node.name}"]
    stage = ",".join(item.component for item in lasting)
    return Condition(key, State.FAILING, title, details.copy, 0.0, stage)


def _check_disk(node: Node) -> Condition:
    key, description = f"disk/{node.id}", node.description
    if node.state is not NodeState.READY:
        return Condition(key, State.UNKNOWN)
    if not description.disk_alert:
        title = f"Node {node.name} has enough disk space again"
        return Condition(key, State.HEALTHY, title, delay_s=DISK_DELAY_S)
    stage = "full" if description.disk_problem or description.is_engine_disk_full else "filling up"
    title = f"A disk of node {node.name} is {stage}"
    return Condition(
        key, State.FAILING, title, lambda: [description.disk_alert], DISK_DELAY_S, stage
    )


def observe_certificates(view: View, now_ns: int) -> Iterator[Condition]:
    """Yield the conditions of all certificates, and of the orders for domains."""
    for name, domain in plan.domains_by_subject(view).items():
        key, secret = f"certificate/order/{domain.id}", plan.find_secret(view, name)
        subject = f"certificate for {domain.id} and *.{domain.id}"
        if problem := secret and lookup(secret.spec.labels, ingress.PROBLEM):
            details = [problem, "Fix the cause, and run: skep ingress retry"]
            yield Condition(key, State.FAILING, f"Cannot obtain a {subject}", details.copy)
        else:
            state = State.HEALTHY if secret and secret.spec.data else State.UNKNOWN
            yield Condition(key, state, f"Obtained a {subject}")
    for certificate in list_expirations(view):
        key = f"certificate/{certificate.kind}/{certificate.name}"
        subject = certificate.subject[0].upper() + certificate.subject[1:]
        advice = f"{_RENEWAL_ADVICE[certificate.kind]}: {certificate.command}"
        remaining_ns = certificate.expires_at_ns - now_ns
        node = view.named(Node, certificate.name) if certificate.kind == "node" else None
        if not certificate.is_expiring(now_ns):
            yield Condition(key, State.HEALTHY, f"{subject} was renewed")
        elif node is not None and node.state is NodeState.DOWN:
            yield Condition(key, State.SUPPRESSED)
        else:
            stage = "expires soon" if remaining_ns > 0 else "has expired"
            details = [f"Expiration: {format_utc(certificate.expires_at_ns)}", advice]
            yield Condition(key, State.FAILING, f"{subject} {stage}", details.copy, stage=stage)
