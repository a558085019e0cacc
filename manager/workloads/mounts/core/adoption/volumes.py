"""Adopts a copy for `skep volume create`, and switches to one for `skep volume recover`."""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.messages.files import CreateVolumeRequest, VolumeView
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import ENGINES
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.volumes.divergence import diverged_reason
from skep.manager.orchestration.volumes.restores import locked_reason, unusable_reason
from skep.manager.workloads.authorization.core.ownership import denied
from skep.manager.workloads.mounts.core.adoption.inventory import Inventory, has_data
from skep.manager.workloads.mounts.core.adoption.rule import (
    NewId,
    authorize,
    check_unused,
    describe_silence,
    describe_unknown,
)
from skep.manager.workloads.mounts.core.adoption.slots import Conflict
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.resources.core import volumes
from skep.manager.workloads.resources.core.find import find


def create_volume(
    tx: Transaction, request: CreateVolumeRequest, new_id: NewId, survey: PathSurvey = NO_SURVEY
) -> VolumeView:
    """Create a volume as `volumes.create_volume` does, and adopt its files if a node has them.

    Raises:
        CallError: The files exist on several nodes or are in use, or the caller is a deployer.
    """
    view = volumes.create_volume(tx, request, new_id)
    notes = _adopt_unused(tx, request.name, survey)
    return replace(view, volume=tx.named(Volume, request.name) or view.volume, notes=notes)


def _adopt_unused(tx: Transaction, name: str, survey: PathSurvey) -> tuple[str, ...]:
    row = tx.named(Volume, name)
    if row is None or name not in survey.volume_names or row.ledger.current:
        return ()
    inventory = Inventory(tx, survey)
    found = [
        (node_id, copies[node_id])
        for engine in ENGINES
        if (copies := inventory.find_unknown(name, engine))
        for node_id in inventory.list_distinct(copies, engine)
    ]
    found = [(node_id, copy) for node_id, copy in found if has_data(copy)] or found[:1]
    silent = {node_id for engine in ENGINES for node_id in inventory.list_silent(engine)}
    notes = [describe_silence(inventory, silent, [name])] if silent else []
    if not found:
        return tuple(notes)
    where = inventory.name_nodes(node_id for node_id, _ in found)
    try:
        if is_limited(tx.caller):
            raise Conflict(f"{describe_unknown(name)}; ask an admin, or use another name")
        if len(found) > 1:
            raise Conflict(
                f"volume {name} exists on {where}, and the copies may differ; to choose one, "
                "deploy a service that mounts it with a placement constraint"
            )
        node_id, copy = found[0]
        check_unused(inventory, node_id, copy)
    except Conflict as conflict:
        authorize(tx)
        raise failed_precondition(f"name: {conflict}", "name") from None
    tx.update(ledger.adopt(row, node_id, copy, "", 0))
    return (f"note: adopted the existing volume {name} on {where}", *notes)


def switch_copy(tx: Transaction, row: Volume, unknown: Copy, survey: PathSurvey) -> tuple[str, ...]:
    """Switch a volume to a node's unknown copy, and return notes for the user.

    The previous data stays on its node, as an old copy.

    Raises:
        CallError: The caller is not an admin, the volume is in use, or the copy is gone.
    """
    node = find(tx, Node, unknown.node_id)
    if is_limited(tx.caller):
        raise denied(f"only admins can adopt an unknown copy of volume {row.name}")
    inventory, engine = Inventory(tx, survey), unknown.engine
    copy = inventory.find(row.name, engine).get(node.id)
    if copy is None or node.id in inventory.list_silent(engine):
        raise failed_precondition(f"node {node.name} did not report its copy of {row.name}")
    places = inventory.list_slot_places(row, engine)
    if any(place.copy.engine not in ("", engine) for place in row.ledger.usable):
        raise failed_precondition(f"only services with engine {engine!r} can mount that copy")
    sources = {
        place.node_id
        for place in places or inventory.list_places(row, engine)
        if places or not place.service_name
    }
    try:
        _check_switch(tx, inventory, row, sources)
        check_unused(inventory, node.id, copy)
    except Conflict as conflict:
        raise failed_precondition(str(conflict)) from None
    for source in sources:
        row = ledger.leave(row, source, engine, tx.now_ns)
    for name, slot in [(place.service_name, place.slot) for place in places] or [("", 0)]:
        row = ledger.adopt(row, node.id, copy, name, slot)
    tx.update(row)
    notes = [f"note: volume {row.display_name} now has the files on node {node.name}"]
    if sources:
        notes.append(
            f"note: its previous data is kept as an old copy on {inventory.name_nodes(sources)}"
        )
    return tuple(notes)


def _check_switch(tx: Transaction, inventory: Inventory, row: Volume, sources: set[NodeId]) -> None:
    """Raise Conflict if the slots cannot leave their data on `sources` now."""
    if len(sources) > 1:
        raise Conflict(
            f"volume {row.name} has separate data on {inventory.name_nodes(sources)}, so another "
            "copy can only go to a new replica"
        )
    reason = locked_reason(row) or unusable_reason(row)
    for source in sources:
        reason = reason or diverged_reason(tx, row, source) or volumes.describe_usage(tx, row)
    if reason:
        raise Conflict(reason)
