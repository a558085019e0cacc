"""Makes the nodes that are ahead of the managers follow them again, at an admin's request."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple

from skep.domain.base import VolumeId, replace
from skep.domain.release_digest import release_digest
from skep.domain.rows.ledger import Copy, CopyCondition, CopyRole, Location
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, TaskStatus, Volume
from skep.domain.rows.operations import OperationKind
from skep.domain.rows.positions import HeldTask
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.storage import is_engine_generated, may_be_anonymous_volume_of
from skep.explain.copies import name_storage
from skep.explain.operations import display_id
from skep.explain.volume_recovery import Case, advise
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.settings import get_settings, save_settings
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import NewId
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.filters import incompatibility
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.storage import store_bindings
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations, belongs_to_slot
from skep.manager.orchestration.services.ahead import is_superseded, list_claims
from skep.manager.orchestration.stops import stop_task
from skep.manager.orchestration.volumes.anonymous import create_volume, volumes_of_service

LINES_LIMIT = 40


class _Claim(NamedTuple):
    node: Node
    service: Service
    held: HeldTask

    def build_task(self) -> Task:
        """Return a row for the task, which makes its successor wait until it has stopped."""
        return Task(
            id=self.held.id,
            service_id=self.service.id,
            service_name=self.service.name,
            revision=self.service.task_revision,
            slot=self.held.slot,
            desired_state=DesiredState.REMOVE,
            status=TaskStatus(state=TaskState.ASSIGNED),
            node_id=self.node.id,
            retains_volumes=bool(self.held.volumes),
            volumes=self.held.volumes,
            is_reported=True,
        )


def discard_newer_state(
    tx: Transaction, nodes: Sequence[Node], new_id: NewId, *, force: bool
) -> tuple[str, ...]:
    """Subject nodes that are ahead to the database, and return what that stops or changes.

    Their tasks are replaced, and the replacements use the data that those tasks have written.
    Reports are untrusted, so no slot follows its data to a node that may not run the service.

    Raises:
        CallError: A service would be stopped or changed, and `force` is not set.
    """
    effects = [effect for node in nodes for effect in _describe_changes(tx, node)]
    effects += (
        f"{operation.title} would continue, although it may have finished since; to prevent "
        f"that, run 'skep operation cancel {display_id(operation)}'"
        for operation in claims.list_active(tx)
        if operation.kind in (OperationKind.MOVE, OperationKind.RESTORE, OperationKind.IMPORT)
    )
    held_claims = sorted(_find_claims(tx, nodes), key=lambda claim: claim.held.created_at_ns)
    effects += _follow_claims(tx, nodes, held_claims, new_id)
    effects = list(dict.fromkeys(effects))
    if len(effects) > LINES_LIMIT:
        effects[LINES_LIMIT:] = [f"and {len(effects) - LINES_LIMIT} more"]
    if effects and not force:
        raise failed_precondition(
            "the managers' state differs from what the nodes run:\n"
            + "".join(f"  {effect}\n" for effect in effects)
            + "Deploy the latest files with 'skep stack deploy --detach' and try again, or "
            "accept this "
            "with 'skep cluster resume --force'"
        )
    save_settings(tx, replace(get_settings(tx), restored_at_ns=tx.now_ns))
    for node in nodes:
        _release_node(tx, node)
    for claim in held_claims:
        is_awaited = claim.held.is_live and not claim.service.spec.mode.is_job
        if is_awaited and tx.get(Task, claim.held.id) is None:
            _await_exit(tx, claim)
    return tuple(effects)


def _follow_claims(
    tx: Transaction, nodes: Sequence[Node], claims: Sequence[_Claim], new_id: NewId
) -> list[str]:
    """Pin slots to their latest eligible claims, and describe the data that is left unused."""
    # A slot may have moved between two of the nodes.
    latest: dict[tuple[str, int], _Claim] = {}
    reader, effects, ignored = RequirementsReader(tx), list[str](), set[str]()
    for claim in (claim for claim in claims if claim.service.spec.mode.is_counted):
        if (requirements := reader.read(task := claim.build_task())) is None:
            continue
        if (reason := incompatibility(claim.node, requirements)) is None:
            latest[claim.service.id, task.slot] = claim
        elif requirements.volumes or task.volumes:
            ignored.add(task.id)
            effects.append(
                f"{task.name} would not use the data that {claim.node.name} reports, because it "
                f"cannot run there ({reason}); if it did run there, "
                "restore the node's labels, and otherwise remove the node"
            )
    for claim in latest.values():
        effects += _follow_data(tx, claim, new_id)
    effects += (effect for node in nodes for effect in _describe_stranded(tx, node, ignored))
    return effects


def _await_exit(tx: Transaction, claim: _Claim) -> None:
    """Record a live task, and discard the successors that were created without regard to it."""
    for task in tx.tasks_of_service(claim.service.id):
        if task.is_wanted and task.node_id is None:
            stop_task(tx, task, "a node reported an earlier task that still runs", remove=True)
    tx.create(claim.build_task())


def _find_claims(tx: Transaction, nodes: Sequence[Node]) -> Iterator[_Claim]:
    for node in nodes:
        assert node.newer_state is not None, node.id
        for name in sorted({held.service_name for held in node.newer_state.tasks}):
            if (service := tx.named(Service, name)) and not service.is_removing:
                yield from (_Claim(node, service, held) for held in list_claims(tx, service, node))


def _describe_changes(tx: Transaction, node: Node) -> Iterator[str]:
    assert node.newer_state is not None, node.id
    for held in node.newer_state.tasks:
        service = tx.named(Service, held.service_name)
        if tx.get(Task, held.id) or (service and is_superseded(tx, service, node, held)):
            continue
        subject = f"{held.service_name or f'task {held.id}'} on {node.name}"
        if service is not None and held.release != release_digest(service.spec):
            image = service.spec.task.run.image
            change = f"{held.image} to {image}" if image != held.image else "other settings"
            yield f"{subject} would be changed, and possibly downgraded: {change}"
        elif held.is_live and service is None:
            yield f"{subject} would be stopped, because the managers do not know it"
        elif held.is_live and service and not _is_wanted(service):
            yield f"{subject} would be stopped, because it is stopped, removed or scaled to 0"


def _describe_stranded(tx: Transaction, node: Node, ignored: Container[str]) -> Iterator[str]:
    """Describe the data of a late node's tasks, whose slots have continued on other nodes."""
    assert node.newer_state is not None, node.id
    unknown = [held for held in node.newer_state.tasks if tx.get(Task, held.id) is None]
    unknown = [held for held in unknown if held.id not in ignored]
    for volume in tx.all(Volume):
        former = {place.node_id for place in (*volume.ledger.bound, *volume.ledger.former)}
        if node.id in former or volume.ledger.old_copy_on(node.id):
            continue
        # An earlier task may have had other storage.
        users = (held for held in unknown if held.created_at_ns >= volume.created_at_ns)
        slots = {(held.service_name, held.slot) for held in users}
        places = (at for at in volume.ledger.bound if (at.service_name, at.slot) in slots)
        places = (at for at in places if at.copy.moved_to != node.name)
        if any(not at.is_network and ledger.needs_data(tx, volume, at) for at in places):
            yield describe_bypassed(volume, node)


def _is_wanted(service: Service) -> bool:
    has_slots = bool(service.spec.replicas) or not service.spec.mode.is_counted
    return service.is_sleeping or (has_slots and not (service.is_stopped or service.is_removing))


def _follow_data(tx: Transaction, claim: _Claim, new_id: NewId) -> list[str]:
    """Pin a slot to the node that ran it last, and describe the copies that it stops using."""
    task, node = claim.build_task(), claim.node
    _retain_anonymous_volumes(tx, claim, new_id)
    if (requirements := RequirementsReader(tx).read(task)) is None:
        return []
    places = VolumeLocations(tx.all(Volume), loads_by_node({node.id: node}))
    changed = places.take(requirements, node.id)

    def is_awaiting(at: Location) -> bool:
        """Return whether the source of a move was resumed first, and waits for this node."""
        return belongs_to_slot(at, task) and at.copy.moved_to == node.name

    effects = []
    for old in filter(None, (tx.named(Volume, name) for name in changed)):
        volume = ledger.unbind(changed[old.name], is_awaiting)
        kept = {(at.service_name, at.slot, at.node_id) for at in volume.ledger.bound}
        for at in old.ledger.bound:
            if (at.service_name, at.slot, at.node_id) in kept or at.node_id == node.id:
                continue
            if at.copy.is_usable and (other := tx.get(Node, at.node_id)):
                effects.append(
                    f"{task.name} would use {old.name} on {node.name}, instead of the copy on "
                    f"{other.name}"
                )
            is_vacant = not (volume.is_bind or volume.ledger.is_usable_on(at.node_id))
            if is_vacant and ledger.needs_data(tx, volume, at):
                volume = ledger.leave(volume, at.node_id, at.copy.engine, tx.now_ns)
        changed[old.name] = volume
    store_bindings(tx, changed, new_id)
    return effects


def _retain_anonymous_volumes(tx: Transaction, claim: _Claim, new_id: NewId) -> None:
    task, service = claim.build_task(), claim.service
    known = volumes_of_service(tx, service, tx.all(Volume))
    targets = {volume.anonymous.target for volume in known if volume.anonymous}
    for target, name in task.volumes:
        is_valid = is_engine_generated(name) or may_be_anonymous_volume_of(task, name)
        if is_valid and target not in targets and tx.named(Volume, name) is None:
            create_volume(tx, service, task, target, Volume(id=VolumeId(new_id()), name=name))


def _release_node(tx: Transaction, node: Node) -> None:
    assert node.newer_state is not None, node.id
    live = {held.id for held in node.newer_state.tasks if held.is_live}
    for task in tx.tasks_of_node(node.id):
        service = tx.get(Service, task.service_id)
        is_outdated = service is not None and task.revision != service.task_revision
        # During an update, a task that has exited would be restarted with its old revision.
        if is_outdated and task.is_wanted and not task.run and task.id not in live:
            stop_task(tx, task, "it is outdated and no longer runs", remove=True)
    # A volume that was waiting for deletion may have been deleted and created again.
    position = node.newer_state.position
    tx.update(replace(node, newer_state=None, discarded_position=position, removed_volumes=()))


def describe_bypassed(volume: Volume, node: Node, *, is_original: bool = False) -> str:
    """Describe a node's copy that no slot uses, and the commands that use or delete it."""
    text = (
        f"node {node.name} has {'the original' if is_original else 'another'} copy of "
        f"{name_storage(volume.display_name)}, which may be newer than the data in use"
    )
    copy = Copy(role=CopyRole.UNKNOWN, condition=CopyCondition.PRESENT, node_id=node.id)
    return text if volume.is_bind else f"{text}; {advise(Case(volume, copy, node.name))}"
