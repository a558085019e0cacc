"""Removes stacks, one service after the other where they depend on each other."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Config, Network, Secret, Service, Task
from skep.domain.rows.stacks import Stack, StackRevision
from skep.manager.control.core.checks import mark_removed
from skep.manager.control.core.files import remove_stack_files
from skep.manager.control.core.networks import remove_stack_networks
from skep.manager.control.core.stackrevisions import revisions_of
from skep.manager.services.authors import author_of
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction


def remove(tx: Transaction, stack: Stack) -> None:
    """Begin to remove a stack: at once what no other service depends on. `go_on` removes the rest.
    Raises CallError where others use what belongs to the stack."""
    _remove_all(tx, stack)
    _hold_back(tx, stack)


def _remove_all(tx: Transaction, stack: Stack) -> None:
    """Remove a stack at once. Raises CallError where others use what belongs to it."""
    for service in tx.all(Service):
        if service.stack_id == stack.id:
            mark_removed(tx, service)
    remove_stack_networks(tx, stack)
    remove_stack_files(tx, stack)
    for row in revisions_of(tx, stack):
        tx.remove(StackRevision, row.id)
    tx.remove(Stack, stack.id)


def _hold_back(tx: Transaction, stack: Stack) -> None:
    """Take back the removal of services on which others depend, and of all that they use."""
    needed = [
        service
        for service in tx.all(Service)
        if service.stack_id == stack.id and _dependents(tx, stack, service)
    ]
    if not needed:
        return
    for service in needed:
        tx.take_back(Service, service.id)
    for old, _ in tuple(tx.rows()):
        if isinstance(old, Stack | StackRevision | Network | Config | Secret):
            tx.take_back(type(old), old.id)
    tx.update(replace(stack, is_removing=True, removed_by=author_of(tx)))


def go_on(tx: Transaction, stack: Stack) -> None:
    """Remove the next services of a stack that is being removed, and the stack with the last."""
    left = [
        service
        for service in tx.all(Service)
        if service.stack_id == stack.id and not service.is_removing
    ]
    free = [service for service in left if not _dependents(tx, stack, service)]
    if len(free) == len(left):
        _remove_all(tx, stack)
        return
    for service in free:
        mark_removed(tx, service)


def _dependents(view: View, stack: Stack, service: Service) -> bool:
    """Whether tasks of other services may still need this one. Lost nodes aren't waited for."""
    names = [service.name]
    for name in names:
        # They may need it by way of a job that has ended long ago.
        names += [
            each.service
            for each in stack.spec.dependencies
            if each.on == name and each.service not in names
        ]
    others = (view.named(Service, name) for name in names[1:])
    return any(
        not task.is_terminal and _is_reachable(view, task)
        for other in others
        if other is not None
        for task in view.tasks_of_service(other.id)
    )


def _is_reachable(view: View, task: Task) -> bool:
    node = None if task.node_id is None else view.get(Node, task.node_id)
    return node is not None and node.state is not NodeState.DOWN
