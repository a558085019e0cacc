"""Rejects the handovers that need more than one deploy.

Jobs do not count as successors here. A renamed service takes its `pre_start` jobs along, and all of
them mount its storage.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from skep.domain.exposure import list_takers
from skep.domain.rows.handovers import ServiceHandover, Successor
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.order import DependencyGraph
from skep.domain.spec.service import StackSpec
from skep.domain.storage import writable_storage_of, write_same_storage
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.stacks.core.handover.storage import takes_over
from skep.manager.workloads.stacks.core.releases.records import list_services

Handovers = Mapping[str, ServiceHandover]
"""Handovers by the name of the predecessor."""


def reject_chains(view: View, stack: Stack, spec: StackSpec, planned: Handovers) -> None:
    """Raise CallError if a handover adds a service to an unfinished one.

    A deploy may continue an unfinished handover, or reverse it. Call this before `planned` is
    recorded.
    """
    unfinished, update = find_unfinished(view, stack), stack.unfinished_update
    removed, changed = (update.removed, update.list_names()) if update else ((), set())
    for old, new in _list_pairs(spec, planned):
        # After a switch, any service that the release has changed may have been the predecessor.
        is_successor = old in unfinished and old not in removed
        is_reversed = new.name in (changed if is_successor else removed)
        if (old in unfinished) != (new.name in unfinished) and not is_reversed:
            number = unfinished.get(old) or unfinished[new.name]
            raise failed_precondition(
                f"service {new.name!r} cannot take over from {old!r} during the unfinished "
                f"handover of revision {number}; let that release finish, deploy a fix that keeps "
                f"its service names, or roll it back (see: skep why -p {stack.name})"
            )


def reject_storage_exchanges(spec: StackSpec, planned: Handovers) -> None:
    """Raise CallError if a service is in two handovers of storage: a split, merge or swap."""
    moves: dict[str, str] = {}
    for old, new in _list_pairs(spec, planned):
        if planned[old].gives_storage_to(new):
            move = f"from {old!r} to {new.name!r}"
            if other := moves.get(old) or moves.get(new.name):
                raise failed_precondition(
                    f"storage would move {other} and {move}, but one release cannot split, merge "
                    "or swap storage; use a separate deploy for each move or rename"
                )
            moves[old] = moves[new.name] = move


def reject_deadlocks(view: View, spec: StackSpec) -> None:
    """Raise CallError if a handover and a dependency would wait for each other.

    Call this once the handovers are recorded, and before any new spec is written. It does not apply
    to rollbacks, which ignore dependencies.
    """
    stack, graph = view.named(Stack, spec.name), DependencyGraph(spec.dependencies)
    if stack is None or not spec.dependencies:
        return
    handovers = _list_recorded(view, stack)
    for old, new in _list_pairs(spec, handovers):
        first = {item.name for item in handovers[old].successors if item.is_stop_first} - {new.name}
        if first and (awaited := graph.find_dependencies(new.name) & {old, *first}):
            raise failed_precondition(
                f"service {old!r} cannot be split into {min(first)!r} and {new.name!r} in one "
                f"release, because {new.name!r} depends on {min(awaited)!r}; hand over to one "
                "service per deploy, or deploy once without that dependency"
            )
    specs = {item.name: item for item in spec.services}
    for giver in spec.services:
        current = view.named(Service, giver.name)
        if current is None or not writable_storage_of(current.spec):
            continue
        for taker in (specs[n] for n in sorted(graph.find_dependencies(giver.name) & specs.keys())):
            if not write_same_storage(giver, taker) and takes_over(view, taker, current.spec):
                raise failed_precondition(
                    f"service {taker.name!r} takes over storage from {giver.name!r}, which depends "
                    "on it and would keep writing until then; deploy once without that dependency"
                )


def find_unfinished(view: View, stack: Stack) -> dict[str, int]:
    """Return the services in unfinished handovers, each with the revision that started it."""
    handovers, update = _list_recorded(view, stack), stack.unfinished_update
    changes, removed = (update.services, update.removed) if update else ((), ())
    numbers = {change.name: change.revision for change in changes if change.revision}
    unfinished = {}
    # A predecessor that has stopped or given everything up no longer names its successors.
    if any(_has_left(view.named(Service, name)) for name in removed):
        created = (change.name for change in changes if change.before is None)
        unfinished = {name: numbers.get(name, stack.revision) for name in created}
    for old, new in _list_pairs(stack.spec, handovers):
        unfinished[old] = unfinished[new.name] = numbers.get(new.name, stack.revision)
    return unfinished


def _has_left(old: Service | None) -> bool:
    if old is None or old.is_removing:
        return True
    return old.handover is not None and not old.handover.withheld.is_empty


def _list_recorded(view: View, stack: Stack) -> Handovers:
    return {row.name: row.handover for row in list_services(view, stack.id) if row.handover}


def _list_pairs(spec: StackSpec, handovers: Handovers) -> Iterator[tuple[str, Successor]]:
    jobs = {item.name for item in spec.services if item.mode.is_job}
    for old in sorted(handovers):
        yield from ((old, new) for new in list_takers(handovers[old]) if new.name not in jobs)
