"""Web UI actions for nodes."""

from __future__ import annotations

import contextlib
import ipaddress
import shlex

from skep.client import Cluster
from skep.client.errors import PermissionDenied
from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import JOB_DEADLINE_NS, Availability, Node, NodeRole
from skep.domain.rows.users import UserRole
from skep.explain.drains import NAMED_LIMIT, budgets_text, without_routers
from skep.explain.text import format_duration, join_names, pluralize
from skep.ui.calls import (
    BadRequest,
    Change,
    Params,
    Plan,
    Read,
    optional_int,
    require_str,
)
from skep.ui.forms import Field
from skep.ui.offers import Offer


async def availability(cluster: Cluster, params: Params) -> Plan:
    """Plan a node availability change: drain, pause or activate."""
    node = await cluster.nodes.get(require_str(params, "ref"))
    try:
        target = Availability(require_str(params, "availability"))
    except ValueError:
        raise BadRequest("invalid availability: must be 'active', 'pause' or 'drain'") from None
    deadline_s = optional_int(params, "job_deadline")
    tasks = await cluster.tasks.list(node=node.id)
    running_jobs = [task.name for task in tasks if task.is_active_job_task]
    task_count = pluralize(len(tasks), "task")
    # Tasks of global services are pinned to this node and cannot move.
    views = await cluster.services.list() if target is Availability.DRAIN else ()
    evicted = without_routers(tasks, views)
    global_services = sorted({task.service_name for task in evicted if task.pinned_node_id})
    moved_count = pluralize(sum(not task.pinned_node_id for task in tasks), "task")
    effect = {
        Availability.ACTIVE: (
            f"{node.name} will accept new tasks; tasks on other nodes will not be moved"
        ),
        Availability.PAUSE: f"{node.name} will keep its {task_count} but accept no new tasks",
        Availability.DRAIN: f"{moved_count} on {node.name} will be rescheduled to other nodes",
    }
    effects, option = [effect[target]], ""
    if deadline_s is not None:
        option = f" --job-deadline {deadline_s}"
    if target is Availability.DRAIN and global_services:
        effects.append(
            "global services will not run on the node while it is drained: "
            f"{join_names(global_services)}"
        )
    if len(evicted) < len(tasks):
        effects.append("the ingress router will keep running")
    effects += filter(None, [budgets_text(node, tasks, views)])
    if target is Availability.DRAIN:
        with contextlib.suppress(PermissionDenied):
            effects += await cluster.moves.plan_drain([node.id])
    if target is Availability.DRAIN and running_jobs:
        limit_ns = JOB_DEADLINE_NS if deadline_s is None else deadline_s * SECOND_NS
        outcome = (
            f"have up to {format_duration(limit_ns)} to finish"
            if limit_ns
            else "will be stopped now and restarted"
        )
        effects.append(f"running jobs {outcome}: {', '.join(running_jobs[:NAMED_LIMIT])}")
    return Plan(
        effects=tuple(effects),
        command=f"skep node update {node.name} --availability {target.value}{option}",
        apply=lambda: cluster.nodes.update(
            node.id, availability=target, job_deadline_s=deadline_s, version=node.version
        ),
    )


async def label(cluster: Cluster, params: Params) -> Plan:
    """Plan a node label update. If no value is given, the label is removed."""
    node = await cluster.nodes.get(require_str(params, "ref"))
    key, value = require_str(params, "key"), str(params.get("value") or "")
    if not value and key not in dict(node.labels):
        raise BadRequest(f"label {key[:60]!r} not found on node {node.name}")
    assignment = f"{key}={value}"
    option = f"--label-add {shlex.quote(assignment)}" if value else f"--label-rm {shlex.quote(key)}"
    change = f"will get the label {assignment}" if value else f"will lose the label {key}"
    return Plan(
        effects=(
            f"{node.name} {change}",
            "tasks with constraints that no longer match will be moved off the node",
        ),
        command=f"skep node update {node.name} {option}",
        apply=lambda: cluster.nodes.update(
            node.id,
            labels_set={key: value} if value else {},
            labels_removed=() if value else (key,),
            version=node.version,
        ),
    )


async def role(cluster: Cluster, params: Params) -> Plan:
    """Plan a node promotion or demotion."""
    node = await cluster.nodes.get(require_str(params, "ref"))
    is_manager = require_str(params, "role") == NodeRole.MANAGER.value
    if _is_local(node):
        raise BadRequest(
            "cannot change the role of a node in a local cluster; use 'skep node add --role "
            "manager' instead"
        )
    effects = ["its tasks will keep running"]
    if is_manager:
        effects.insert(
            0, f"{node.name} will replicate the database and then become a voting manager"
        )
    else:
        effects.insert(0, f"{node.name} will no longer be a manager")
    managers = len(await cluster.managers.list()) + (1 if is_manager else -1)
    if managers % 2 == 0:
        effects.append(f"{managers} managers tolerate no more failures than {managers - 1}")
    return Plan(
        effects=tuple(effects),
        command=f"skep node {'promote' if is_manager else 'demote'} {node.name}",
        apply=lambda: cluster.membership.set_role(
            node.id, NodeRole.MANAGER if is_manager else NodeRole.WORKER
        ),
    )


def _is_local(node: Node) -> bool:
    address = node.description.address
    return bool(address) and ipaddress.ip_address(address).is_loopback


async def offer_changes(cluster: Cluster, params: Params) -> list[Offer]:
    """Offer the changes that apply to a node now."""
    node = await cluster.nodes.get(require_str(params, "ref"))
    offers: list[Offer] = []

    def offer(text: str, change: str, **values: object) -> None:
        offers.append(Offer(text, change, {"ref": node.name, **values}))

    if node.runs_tasks and node.availability is Availability.ACTIVE:
        offer("Drain", "availability", availability="drain")
        offer("Pause", "availability", availability="pause")
    elif node.runs_tasks:
        offer("Activate", "availability", availability="active")
    tasks = await cluster.tasks.list(node=node.id) if node.jobs_end_at_ns else ()
    if any(task.is_active_job_task for task in tasks):
        offer("Stop jobs", "availability", availability="drain", job_deadline=0)
    offer("Label", "label")
    if not _is_local(node):
        is_manager = node.role is NodeRole.MANAGER
        offer(
            "Demote" if is_manager else "Promote",
            "role",
            role="worker" if is_manager else "manager",
        )
    return offers


READS = (Read("node-offers", "Control/GetNode", offer_changes),)

_LABEL_FIELDS = (
    Field(name="ref", label="Node", kind="select"),
    Field(name="key", label="Key", is_required=True),
    Field(name="value", label="Value", help="Leave it empty to remove the label."),
)

CHANGES = (
    Change("availability", "Control/UpdateNode", availability, role=UserRole.ADMIN),
    Change("label", "Control/UpdateNode", label, _LABEL_FIELDS, role=UserRole.ADMIN),
    Change("role", "Identity/SetNodeRole", role, role=UserRole.ADMIN),
)
