"""The commands that change `Volume.ledger`. Each returns the new row, which its caller stores.

The package's modules are private. For the records and the queries, see `skep.domain.rows.ledger`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import NodeId, replace
from skep.domain.rows.copies import Handover, LocalCopy, RetainedCopy
from skep.domain.rows.ledger import (
    NO_NODE,
    Binding,
    Copy,
    CopyCondition,
    CopyDecision,
    CopyRole,
    Location,
    SurvivorPolicy,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.manager.orchestration.ledger.reports import Observation as Observation
from skep.manager.orchestration.ledger.reports import await_report as await_report
from skep.manager.orchestration.ledger.reports import describe_survivor as describe_survivor
from skep.manager.orchestration.ledger.reports import find_survivor as find_survivor
from skep.manager.orchestration.ledger.reports import needs_data as needs_data
from skep.manager.orchestration.ledger.reports import observe as observe
from skep.manager.orchestration.ledger.reports import observe_start as observe_start
from skep.manager.orchestration.ledger.reports import use_survivors as use_survivors
from skep.manager.orchestration.ledger.transitions import (
    Event,
    Selector,
    State,
    apply,
    build_copy,
    drop_found,
    install,
    is_abandoned,
    list_found,
    list_in_state,
    select,
    with_bindings,
    with_condition,
)
from skep.manager.orchestration.ledger.transitions import check_invariants as check_invariants

# These bound the size of a row. Only the latest recoveries are likely to see their old copy return.
ABANDONED_LIMIT = 32
OLD_COPY_NODES_LIMIT = 8


def bind(
    volume: Volume,
    binding: Binding,
    node_id: NodeId,
    engine: str,
    replaces: Selector = lambda _: False,
) -> Volume:
    """Bind a slot to a node's copy, which its first task creates if there is none.

    `replaces` selects the slot's earlier bindings. A binding to a lost copy is never replaced.
    """
    old = next(iter(volume.ledger.held_on(node_id, engine)), None)
    if old and old.is_usable and old.engine == engine and binding in old.bindings:
        return volume
    volume = unbind(volume, lambda at: replaces(at) and at.copy is not old and at.copy.is_usable)
    kept = select(old, lambda at: not replaces(at)) if old and old.is_usable else ()
    new = old or build_copy(node_id, engine)
    new = replace(new, role=CopyRole.CURRENT, engine=engine or new.engine)
    return apply(volume, Event.BIND, old, with_bindings(new, *kept, binding))


def inherit(volume: Volume, service_name: str, heir: str) -> Volume:
    """Bind the slots of `heir` that have no data to the copies of another service's slots."""
    taken = {at.slot for at in volume.ledger.bound if at.service_name == heir}
    for copy in volume.ledger.current:
        slots = select(copy, lambda at: at.service_name == service_name and at.slot not in taken)
        added = (replace(binding, service_name=heir) for binding in slots)
        volume = apply(volume, Event.BIND, copy, with_bindings(copy, *copy.bindings, *added))
    return volume


def unbind(volume: Volume, is_selected: Selector) -> Volume:
    """Remove bindings. A copy without any is kept as a former copy if it has files to delete."""
    for copy in volume.ledger.current:
        kept = select(copy, lambda at: not is_selected(at))
        if len(kept) == len(copy.bindings):
            continue
        new = replace(copy, bindings=kept) if kept else None
        if not (kept or copy.is_lost or volume.is_bind):
            files = copy if copy.is_adopted else build_copy(copy.node_id, copy.engine)
            new = replace(files, role=CopyRole.FORMER, bindings=copy.bindings[-1:])
        volume = apply(volume, Event.UNBIND, copy, new)
    return volume


def adopt(
    volume: Volume, node_id: NodeId, files: LocalCopy, service_name: str, slot: int | None
) -> Volume:
    """Make existing files the data of a slot or, without one, of any slot that is placed there."""
    engine, binding = files.engine, Binding(service_name=service_name, slot=slot or 0)
    if volume.ledger.confirmed_on(node_id, engine) is None:
        new = replace(build_copy(node_id, engine, has_files=True), role=CopyRole.FORMER)
        new = replace(new, id=files.id, is_adopted=True, handover=files.handover)
        volume = replace(install(volume, Event.ADOPT, None, new), is_external=True)
    if slot is None:
        copy = volume.ledger.held_on(node_id, engine)[0]
        new = copy if copy.is_usable else with_bindings(copy, *copy.bindings, binding)
        return apply(volume, Event.ADOPT, copy, new)

    def is_superseded(at: Location) -> bool:
        is_own = at.service_name == service_name
        if at.node_id == node_id:
            return not at.service_name or (is_own and at.slot == slot)
        # The slot has been waiting for another unknown copy.
        return is_own and (slot == at.slot != 0 or at.node_id in unknown)

    unknown = {copy.node_id for copy in volume.ledger.unknown if copy.engine == engine}
    volume = bind(volume, binding, node_id, engine, is_superseded)
    # Those files were never the volume's, and must not be deleted with it.
    for copy in list_in_state(volume, State.FORMER):
        if copy.node_id in unknown and not copy.is_confirmed:
            volume = apply(volume, Event.MERGE, copy, None)
    return volume


def hand_over(volume: Volume, node_id: NodeId, handover: Handover) -> Volume:
    """Let slots use a node's copy even though a move has sent its final pass."""
    for copy in volume.ledger.held_on(node_id):
        if copy.is_confirmed and handover.is_after(copy.handover):
            volume = apply(volume, Event.MOVE, copy, replace(copy, handover=handover))
    return volume


def move(volume: Volume, source_id: NodeId, target_id: NodeId) -> Volume:
    """Bind the slots of one node to the files that a move has written on another."""
    for copy in volume.ledger.held_on(source_id):
        if copy.is_usable:
            new = build_copy(target_id, copy.engine, copy.bindings, has_files=copy.is_confirmed)
            volume = install(volume, Event.MOVE, copy, replace(new, is_adopted=copy.is_adopted))
    return _drop_retained(volume, target_id)


def leave(volume: Volume, node_id: NodeId, engine: str, now_ns: int) -> Volume:
    """Turn a node's files into an old copy, because their slots continue on another node."""
    for copy in volume.ledger.held_on(node_id, engine):
        volume = apply(volume, Event.MOVE, copy, None)
    volume = drop_found(volume, node_id, engine)
    return retain(volume, RetainedCopy(node_id=node_id, engine=engine, retained_at_ns=now_ns))


def choose(
    volume: Volume, lost_node: str, node_id: NodeId, engine: str = "", *, has_files: bool
) -> Volume:
    """Continue the slots that lost their data on `lost_node` with what a node has now.

    With `has_files`, the node must have files, and reports their ID. Otherwise, the slots start
    empty. `engine` defaults to that of the lost copy.
    """
    # An abandoned copy that has returned keeps its ID, even if it is emptied.
    returned = {copy.id for copy in list_found(volume, node_id, engine)}
    for copy in list_in_state(volume, State.ABANDONED):
        if copy.id in returned:
            volume = apply(volume, Event.CHOOSE, copy, None)
    for lost in volume.ledger.lost_on(lost_node):
        if not lost.bindings:
            volume = apply(volume, Event.CHOOSE, lost, None)
            continue
        new = build_copy(node_id, engine or lost.engine, lost.bindings, has_files=has_files)
        new = replace(new, is_adopted=new.is_confirmed and lost.is_adopted)
        volume = install(volume, Event.CHOOSE, lost, new)
    return _drop_retained(volume, node_id)


def choose_empty(volume: Volume, lost_node: str) -> Volume:
    """Give up a node's lost copies, so that their slots can start on any node."""
    for lost in volume.ledger.lost_on(lost_node):
        volume = apply(abandon(volume, lost.node_name), Event.CHOOSE, lost, None)
    return volume


def accept_path(volume: Volume, node_id: NodeId) -> Volume:
    """Continue a node's slots with whatever it has at a host path, even if that is not lost yet."""
    for copy in volume.ledger.current:
        if copy.node_id == node_id and copy in volume.ledger.copies:
            bindings = [replace(binding, is_network=False) for binding in copy.bindings]
            change = install if copy.is_lost else apply
            volume = change(volume, Event.CHOOSE, copy, build_copy(node_id, copy.engine, bindings))
    return volume


def abandon(volume: Volume, lost_node: str) -> Volume:
    """Keep a node's lost copies from being used if they return after an empty start."""
    for lost in volume.ledger.lost_on(lost_node):
        # A stale copy is still on its node, and keeps its ID when it is emptied.
        is_away = lost.is_reported_lost and not lost.is_stale
        if is_away and lost.id and not is_abandoned(volume, lost.id):
            new = Copy(role=CopyRole.ABANDONED, condition=CopyCondition.UNCONFIRMED, id=lost.id)
            volume = apply(volume, Event.CHOOSE, None, new)
    for oldest in list_in_state(volume, State.ABANDONED)[:-ABANDONED_LIMIT]:
        volume = apply(volume, Event.CHOOSE, oldest, None)
    return volume


def decide(volume: Volume, copy: Copy, decision: CopyDecision) -> Volume:
    """Record an administrator's decision about a diverged copy."""
    return apply(volume, Event.CHOOSE, copy, replace(copy, decision=decision))


def prefer_backup(volume: Volume) -> Volume:
    """Keep a restored cluster's slots from continuing with a surviving copy."""
    for lost in list_in_state(volume, State.GONE):
        policy = replace(lost.policy, is_automatic=False, prefers_backup=bool(lost.node_name))
        volume = apply(volume, Event.CHOOSE, lost, replace(lost, policy=policy))
    return volume


def fill(volume: Volume, binding: Binding, node_id: NodeId, engine: str) -> Volume:
    """Bind a slot to the files that a restore has written into a new volume."""
    new = build_copy(node_id, engine, (binding,), has_files=True)
    return install(volume, Event.CHOOSE, None, new)


def await_data(volume: Volume, binding: Binding | None = None, node_name: str = "") -> Volume:
    """Make a slot wait for data that was never restored or, by default, all of a shared volume."""
    lost = Copy(
        role=CopyRole.CURRENT,
        condition=CopyCondition.NODE_GONE,
        node_name=node_name,
        bindings=() if binding is None else (binding,),
    )
    is_known = volume.ledger.lost_on(node_name)
    return volume if is_known else apply(volume, Event.INTERRUPT, None, lost)


def mark_partial(volume: Volume, node_id: NodeId) -> Volume:
    """Keep all tasks off a volume, because a node may have replaced only some of its files."""
    if node_id in volume.ledger.partial_nodes:
        return volume
    new = Copy(role=CopyRole.PARTIAL, condition=CopyCondition.UNCONFIRMED, node_id=node_id)
    return apply(volume, Event.INTERRUPT, None, new)


def mark_complete(volume: Volume, node_id: NodeId) -> Volume:
    """Record that a restore has succeeded on a node, or that a user has accepted its files.

    Partial files on other nodes keep blocking the volume only if slots use them.
    """
    for copy in list_in_state(volume, State.PARTIAL):
        if copy.node_id == node_id or not volume.ledger.is_usable_on(copy.node_id):
            volume = apply(volume, Event.CHOOSE, copy, None)
            if old := volume.ledger.old_copy_on(copy.node_id):
                volume = retain(volume, replace(old, is_partial=True))
    return volume


def give_up_node(volume: Volume, node: Node, is_needed: Selector, now_ns: int) -> Volume:
    """Lose the data of some slots on a node that is down. If it returns, that is an old copy."""
    for copy in volume.ledger.held_on(node.id):
        if not (copy.is_usable and select(copy, is_needed)):
            continue
        volume = _lose_with_node(volume, copy, node.name, is_needed)
        if not volume.is_bind:
            volume = leave(volume, node.id, copy.engine, now_ns)
        if others := select(copy, lambda at: not is_needed(at)):
            volume = apply(volume, Event.BIND, None, build_copy(node.id, copy.engine, others))
    return volume


def forget_node(volume: Volume, node: Node, is_needed: Selector) -> Volume:
    """Drop a removed node's copies, except those that slots need, which are lost."""
    if not volume.is_per_node:
        return drop_found(volume, node.id, "")
    for copy in volume.ledger.copies:
        if copy.node_id == node.id:
            volume = _lose_with_node(volume, copy, node.name, is_needed)
    return set_retained(volume, (old for old in volume.ledger.retained if old.node_id != node.id))


def forget_cluster(
    volume: Volume, names: Mapping[NodeId, str], is_needed: Selector, policy: SurvivorPolicy
) -> Volume:
    """Apply `forget_node` to all nodes of a cluster that is restored from a backup."""
    node_ids = volume.ledger.nodes | {old.node_id for old in volume.ledger.retained}
    holders = {names[node_id] for node_id in node_ids if node_id in names}
    for copy in volume.ledger.copies:
        if copy.node_id:
            volume = _lose_with_node(volume, copy, names.get(copy.node_id, copy.node_id), is_needed)
    for lost in volume.ledger.losses:
        if lost.node_name:
            outdated = tuple(sorted(holders - {lost.node_name})[:OLD_COPY_NODES_LIMIT])
            new = replace(lost, policy=replace(policy, old_copy_nodes=outdated))
            volume = apply(volume, Event.LOSE_NODE, lost, new)
    return set_retained(volume, ())


def _lose_with_node(volume: Volume, copy: Copy, node_name: str, is_needed: Selector) -> Volume:
    needed = select(copy, lambda at: copy.is_lost or (copy.is_usable and is_needed(at)))
    # How the slots have mounted this copy says nothing about its replacement.
    slots = (Binding(service_name=at.service_name, slot=at.slot) for at in needed)
    lost = with_condition(with_bindings(copy, *slots), CopyCondition.NODE_GONE)
    lost = replace(lost, node_id=NO_NODE, node_name=node_name)
    return apply(volume, Event.LOSE_NODE, copy, lost if needed else None)


def delete(volume: Volume, copy: Copy | RetainedCopy) -> Volume:
    """Drop the record of an unknown or retained copy. The caller is responsible for its files."""
    if isinstance(copy, Copy):
        return apply(volume, Event.DELETE, copy, None)
    return _drop_retained(volume, copy.node_id, copy.id)


def retain(volume: Volume, copy: RetainedCopy) -> Volume:
    """Add a retained copy, or replace the one that has its ID and node."""
    return set_retained(volume, (*delete(volume, copy).ledger.retained, copy))


def _drop_retained(volume: Volume, node_id: NodeId, copy_id: str = "") -> Volume:
    others = (old for old in volume.ledger.retained if (old.node_id, old.id) != (node_id, copy_id))
    return set_retained(volume, others)


def set_retained(volume: Volume, copies: Iterable[RetainedCopy]) -> Volume:
    """Replace the records of all retained copies."""
    return replace(volume, ledger=replace(volume.ledger, retained=tuple(copies)))
