"""Rejects the changes that would leave an affinity rule impossible to satisfy."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.affinity import KEY, Link
from skep.domain.base import NodeId
from skep.domain.checks.affinity import find_problems
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.affinity.layout import Layout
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
    if stranded := _list_stranded(layout):
        existing = _list_stranded(Layout(tx.base, stack.id, RequirementsReader))
        for key, message in stranded.items():
            if key not in existing:
                raise failed_precondition(message)


def _list_stranded(layout: Layout) -> dict[tuple[str, str, NodeId], str]:
    """Describe the data of followers that their targets cannot join, by rule and node."""
    stranded: dict[tuple[str, str, NodeId], str] = {}
    needed: dict[str, set[NodeId]] = {}
    for link in layout.graph.links:
        if not (link.is_same and link.rule.is_required) or link.source == link.target:
            continue
        follower, target = layout.services[link.source].spec, layout.services[link.target].spec
        if not follower.replicas or not (target.replicas or layout.is_global(link.target)):
            continue
        for node_id in _list_data_nodes(layout, link.source):
            nodes = needed.setdefault(link.target, set())
            nodes.add(node_id)
            if node_id not in layout.list_eligible(link.target):
                reason = (
                    f"which {link.target} cannot use; allow {link.target} on that node until "
                    "'skep volume move' has moved the data"
                )
            elif len(nodes) > layout.count_slots(link.target) and target.autoscale is None:
                reason = (
                    f"and the replicas of {link.target} are needed on other nodes; add one, move "
                    "the data with 'skep volume move' first"
                )
            else:
                continue
            stranded[link.service, link.rule.service, node_id] = (
                f"{KEY} of {link.service}: {link.describe()}, but {link.source} has its data on "
                f"node {layout.nodes[node_id].name}, {reason}, or set 'required: false'"
            )
    return stranded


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
