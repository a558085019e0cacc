"""Rejects affinity rules that are impossible to satisfy, and reports those that no longer hold."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.affinity import KEY, Link
from skep.domain.base import NodeId
from skep.domain.checks.affinity import find_problems
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.affinity.layout import Layout
from skep.manager.orchestration.scheduler.core.affinity.rules import has_left, list_blockers
from skep.manager.orchestration.scheduler.core.load import RunSlot
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.services.group_rules import list_final_specs


def check_affinity(tx: Transaction) -> None:
    """Raise CallError if a transaction introduces a problem with a stack's rules.

    `writes.check_writes` applies this to all API calls, after their permissions. Existing problems
    block nothing, and neither does removing a service that a rule names: the rule loses its effect.
    """
    stack_ids: dict[str, None] = {}
    for before, after in tx.rows():
        if not isinstance(after, Service | Stack) or after.spec is getattr(before, "spec", None):
            continue
        if isinstance(after, Stack) or after.stack_id:
            stack_ids[after.id if isinstance(after, Stack) else after.stack_id or ""] = None
        elif after.spec.task.placement.affinity:
            raise failed_precondition(
                f"{KEY}: service {after.name!r} is not in a stack, and rules apply only within a "
                "stack; deploy it from a stack file"
            )
    for stack_id in filter(tx.uses_affinity, stack_ids):
        if (stack := tx.get(Stack, stack_id)) is not None and not stack.is_removing:
            _check_stack(tx, tx.base.get(Stack, stack_id), stack)


def _check_stack(tx: Transaction, old: Stack | None, stack: Stack) -> None:
    before, after = list_final_specs(tx.base, old), list_final_specs(tx, stack)
    order = () if old is None else old.spec.dependencies
    known = {(p.service, p.rule) for p in find_problems(tuple(before.values()), order)}
    # A service may be taken down, or be disabled by a profile.
    absent = {*stack.spec.omitted, *(spec.name for spec in stack.spec.services)}
    for problem in find_problems(tuple(after.values()), stack.spec.dependencies, absent):
        if (problem.service, problem.rule) not in known:
            raise failed_precondition(f"{KEY} of {problem.service}: {problem.message}")
    if stack.update is not None and stack.update.state.is_rollback and stack is not old:
        return
    layout = Layout(tx, stack.id, RequirementsReader)
    for link in layout.graph.links:
        is_new = link.rule.is_required and not _has_rule(before, link)
        if is_new and (reason := _find_data_conflict(layout, link)):
            raise failed_precondition(
                f"{KEY} of {link.service}: {link.describe()}, but {reason}; move the data with "
                "'skep volume move' first, or set 'required: false'"
            )


def _has_rule(specs: Mapping[str, ServiceSpec], link: Link) -> bool:
    return link.service in specs and link.rule in specs[link.service].task.placement.affinity


def _find_data_conflict(layout: Layout, link: Link) -> str:
    """Describe how existing data makes a rule impossible to satisfy, or return ""."""
    own = _list_data_nodes(layout, link.source)
    if link.is_same:
        targets = _list_data_nodes(layout, link.target)
        is_fixed = len(targets) == layout.count_slots(link.target)
        blocked = set(own) - set(targets) if is_fixed else set()
        reason = f"{link.source} has its data on node {{}}, and {link.target} has its own elsewhere"
    elif link.source == link.target:
        blocked = {node_id for node_id in own if own.count(node_id) > 1}
        reason = "several have their data on node {}"
    else:
        blocked = set(own).intersection(_list_data_nodes(layout, link.target))
        reason = "both have their data on node {}"
    return reason.format(min(layout.nodes[id_].name for id_ in blocked)) if blocked else ""


def _list_data_nodes(layout: Layout, name: str) -> list[NodeId]:
    """Return the node of each slot that has node-local data."""
    slots = () if layout.is_global(name) else layout.options(name)
    pins = (layout.locate(layout.describe(name, slot)).data_nodes for slot in slots)
    return [min(nodes[0]) for nodes in pins if nodes and len(nodes[0]) == 1]


def list_broken_rules(view: View, service: Service) -> tuple[str, ...]:
    """Describe each required rule of a service that its tasks do not meet, with a remedy."""
    if not service.spec.task.placement.affinity or service.spec.mode.is_job:
        return ()
    if (stack_rules := RequirementsReader(view).find_rules(service.id)) is None:
        return ()
    layout, messages = stack_rules.layout, []
    for link in layout.graph.links:
        if link.service != service.name or not link.rule.is_required:
            continue
        for slot, task in sorted(layout.footprint(link.source).staying.items()):
            if task.node_id and _is_broken(layout, link, slot, task.node_id):
                messages.append(
                    f"{KEY} rule '{link.describe()}' does not hold on node "
                    f"{layout.nodes[task.node_id].name}; "
                    + _advise(layout, link, task.slot, task.node_id)
                )
                break
    return tuple(messages)


def _is_broken(layout: Layout, link: Link, slot: RunSlot, node_id: NodeId) -> bool:
    if link.is_same:
        return has_left(layout, link.target, node_id)
    return any(t.is_wanted for t in list_blockers(layout, link, link.source, slot, node_id))


def _advise(layout: Layout, link: Link, slot: int, node_id: NodeId) -> str:
    """Name the service whose constraints and storage allow a node that meets a broken rule."""
    own = layout.options(link.source).get(slot, layout.list_eligible(link.source))
    theirs, hosts = layout.list_eligible(link.target), layout.footprint(link.target).list_hosts()
    if link.is_same:
        choices = own & hosts, theirs & {node_id}
    else:
        choices = own - hosts, theirs - layout.footprint(link.source).list_hosts()
    for name, nodes in zip((link.source, link.target), choices, strict=True):
        # A restart takes a global service off the nodes without its target, but off no others.
        if nodes and (link.is_same or not layout.is_global(name)):
            return f"to place {name} again: skep restart service/{name}"
    return (
        "no other node is possible: change the constraints or replica counts, add a node, or move "
        "the data with 'skep volume move'"
    )
