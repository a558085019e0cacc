"""Checks placements against affinity rules, without using the scheduler's code."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from skep.domain.messages.control import WatchAction
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskRole, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import AffinityNode, AffinityRule, ServiceSpec
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View

MISPLACED = "a task was placed against a required affinity"

Rule = tuple[str, AffinityRule]
"""A required rule and the service that declares it."""


def same(service: str, *, required: bool = True) -> AffinityRule:
    """Return a rule for the nodes of a service."""
    return AffinityRule(service=service, node=AffinityNode.SAME, is_required=required)


def different(service: str, *, required: bool = True) -> AffinityRule:
    """Return a rule for the nodes that a service does not run on."""
    return AffinityRule(service=service, node=AffinityNode.DIFFERENT, is_required=required)


def _list_specs(view: View) -> dict[str, ServiceSpec]:
    """Return the specs of all services, including those that a deploy is about to apply."""
    specs = {row.name: row.spec for row in view.all(Service) if not row.is_removing}
    for stack in view.all(Stack):
        if stack.update is not None and stack.update.state.is_active:
            changes = stack.update.services
            waiting = {c.name for c in changes if c.is_waiting and not c.is_restarted}
            specs |= {spec.name: spec for spec in stack.spec.services if spec.name in waiting}
            specs = {name: spec for name, spec in specs.items() if name not in stack.update.removed}
    return specs


def list_rules(view: View) -> set[Rule]:
    """Return the required rules that are in effect."""
    specs = _list_specs(view)
    return {
        (name, rule)
        for name, spec in specs.items()
        for rule in spec.task.placement.affinity
        if rule.is_required and rule.service in specs
    }


def list_violations(view: View, task: Task, rules: set[Rule]) -> Iterator[str]:
    """Describe the rules that a task violates on its node."""
    neighbors = [t for t in view.tasks_of_node(task.node_id or "") if not t.is_terminal]
    for name, rule in sorted(rules, key=lambda entry: (entry[0], entry[1].service)):
        if rule.is_same and name == task.service_name and task.role is not TaskRole.TRIAL:
            is_alone = not any(other.service_name == rule.service for other in neighbors)
            if is_alone and _has_node(view, rule.service):
                yield f"{task.name} is on {task.node_id} without {rule.service}"
        elif not rule.is_same and task.service_name in (name, rule.service):
            rival = rule.service if task.service_name == name else name
            for other in neighbors:
                if other.service_name == rival and other.name != task.name:
                    yield f"{task.name} is on {task.node_id} with {other.name}"


def returns_to_data(view: View, task: Task, changes: Sequence[Change]) -> bool:
    """Return whether a task's service had data on its node before the command that placed it."""
    volumes: dict[str, object] = {row.id: row for row in view.all(Volume)}
    for change in reversed(changes):
        if isinstance(change.row, Volume):
            volumes[change.row.id] = None if change.action is WatchAction.CREATE else change.old
    return any(
        (at.service_name, at.node_id) == (task.service_name, task.node_id)
        for volume in volumes.values()
        if isinstance(volume, Volume)
        for at in volume.ledger.bound
    )


def list_one_sided(rules: set[Rule]) -> set[Rule]:
    """Return the rules, except those in a cycle of followers, one of which has to go first."""
    edges = {(name, rule.service) for name, rule in rules if rule.is_same}
    for _ in rules:
        edges |= {(a, d) for a, b in edges for c, d in edges if b == c}
    return {
        (name, rule) for name, rule in rules if not (rule.is_same and (rule.service, name) in edges)
    }


def _has_node(view: View, name: str) -> bool:
    """Return whether a service has a desired task on a node that it can stay on."""
    service = view.named(Service, name)
    for task in () if service is None else view.tasks_of_service(service.id):
        node = view.get(Node, task.node_id or "")
        if node is not None and task.is_wanted and not task.is_terminal:
            is_up = node.state is not NodeState.DOWN and node.availability is not Availability.DRAIN
            if is_up and are_met(_list_specs(view)[name].task.placement.constraints, node):
                return True
    return False
