"""The Operations page. Managers limit its data to the user's stacks."""

from __future__ import annotations

from skep.client import Cluster
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.users import UserRole
from skep.explain.operations import describe_status, display_id
from skep.explain.rebalance import describe_plan, describe_skipped
from skep.explain.releases import format_author
from skep.explain.text import format_duration, to_seconds
from skep.ui.calls import (
    BadRequest,
    Change,
    Params,
    Plan,
    require_str,
)
from skep.ui.forms import Field
from skep.ui.offers import Offer

MAX_FINISHED_OPERATIONS = 50

# The commands for the kinds that the web UI can start.
_COMMANDS = {OperationKind.REBALANCE: "skep node rebalance"}
_SEVERITIES = {
    OperationPhase.COMPLETED: "good",
    OperationPhase.FAILED: "bad",
    OperationPhase.CANCELED: "",
}


async def operations(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the unfinished operations, oldest first, and the latest finished operations."""
    rows = await cluster.operations.list(include_finished=True)
    finished = [row for row in rows if row.is_finished]
    finished.sort(key=lambda row: row.phase_started_at_ns, reverse=True)
    return {
        "warnings": [],
        "active": [_build_operation(row) for row in rows if not row.is_finished],
        "finished": list(map(_build_operation, finished[:MAX_FINISHED_OPERATIONS])),
    }


def rate_operation(operation: Operation) -> str:
    """Return the severity of an operation's status."""
    severity = _SEVERITIES.get(operation.phase, "busy")
    return "warning" if severity == "good" and operation.warning else severity


def _build_operation(operation: Operation) -> dict[str, object]:
    text = ": ".join(filter(None, (operation.phase.value, describe_status(operation))))
    params, title = {"ref": display_id(operation)}, f"Cancel the {operation.title}"
    offer = Offer(
        "Cancel",
        "cancel-operation",
        params,
        title=title,
        stack=operation.stack,
        restriction=ADMIN_ONLY if operation.kind.is_admin_only else None,
    )
    return {
        "id": display_id(operation),
        "title": operation.title,
        "stack": operation.stack,
        "author": format_author(operation.author),
        "started": to_seconds(operation.created_at_ns),
        "status": (rate_operation(operation), text),
        "offers": [] if operation.is_finished or operation.kind.is_derived else [offer],
    }


async def cancel(cluster: Cluster, params: Params) -> Plan:
    """Plan the cancellation of an operation."""
    operation = await cluster.operations.get(require_str(params, "ref"))
    return Plan(
        effects=(f"the {operation.title} will stop, and undo the step that it is working on",),
        command=f"skep operation cancel {display_id(operation)}",
        apply=lambda: cluster.operations.cancel(operation.id),
    )


async def start(cluster: Cluster, params: Params) -> Plan:
    """Plan to start an operation that takes no arguments."""
    kind = _require_kind(params)
    plan = (await cluster.operations.plan(kind)).rebalance
    return Plan(
        effects=(*describe_plan(plan), *describe_skipped(plan)) if plan else (),
        command=_COMMANDS[kind],
        apply=lambda: cluster.operations.start(kind),
    )


async def schedule(cluster: Cluster, params: Params) -> Plan:
    """Plan to turn the schedule of an operation on or off."""
    kind, mode = _require_kind(params), require_str(params, "mode")
    if mode not in ("on", "off"):
        raise BadRequest("invalid mode: must be 'on' or 'off'")
    interval_ns = (await cluster.info()).cluster.get_interval_ns(kind.value)
    current = f"at most every {format_duration(interval_ns)}" if interval_ns else "only on request"
    new = "at most once per minute" if mode == "on" else "only on request"
    return Plan(
        effects=(f"currently, a {kind.value} starts {current}", f"it will start {new}"),
        command=f"{_COMMANDS[kind]} --auto {mode}",
        apply=lambda: cluster.operations.schedule(kind, enabled=mode == "on"),
    )


def _require_kind(params: Params) -> OperationKind:
    for kind in _COMMANDS:
        if kind.value == require_str(params, "kind"):
            return kind
    raise BadRequest("invalid kind: the web UI cannot start this operation")


_MODE = Field(name="mode", label="Automatic rebalancing", kind="select", options=("on", "off"))

CHANGES = (
    Change("start-operation", "Control/StartOperation", start, role=UserRole.ADMIN),
    Change("schedule-operation", "Control/ScheduleOperation", schedule, (_MODE,), UserRole.ADMIN),
    Change("cancel-operation", "Control/CancelOperation", cancel),
)
