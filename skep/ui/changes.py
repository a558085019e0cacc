"""Changes made from the web UI, using the same API calls as the CLI.

Every change is planned first. The UI shows its effects and the equivalent command, and applies it
only after the user confirms.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from skep.client import ClientError, Cluster
from skep.domain.rows.git import GitState
from skep.explain.following import list_messages
from skep.ui import canary, files, nodes, operations, services, stacks
from skep.ui.calls import BadRequest, Params, Plan

Planner = Callable[[Cluster, Params], Awaitable[Plan]]

PLANNERS: Mapping[str, Planner] = {
    "scale": services.scale,
    "edit": services.edit,
    "rollback": services.rollback,
    "promote": canary.promote,
    "abort": canary.abort,
    "resume": services.resume,
    "pause": services.pause,
    "start": services.start,
    "restart": services.restart,
    "restart-service": services.restart_all,
    "remove": services.remove,
    "deploy": stacks.deploy,
    "rollback-stack": stacks.rollback,
    "remove-stack": stacks.remove,
    "create-file": files.create,
    "remove-file": files.remove,
    "availability": nodes.availability,
    "label": nodes.label,
    "start-operation": operations.start,
    "schedule-operation": operations.schedule,
    "cancel-operation": operations.cancel,
    "role": nodes.role,
}
"""The function that plans each change."""


async def plan_or_apply(cluster: Cluster, name: str, params: Params) -> object:
    """Plan a change, and apply it if the user has confirmed it."""
    if name not in PLANNERS:
        raise BadRequest(f"unknown action {name[:40]!r}")
    plan = await PLANNERS[name](cluster, params)
    if not params.get("is_confirmed"):
        return {
            "effects": (*await _warn_of_pause(cluster, plan), *plan.effects),
            "command": plan.command and plan.command + str(params.get("at", "")),
            "is_dangerous": plan.is_dangerous,
            "details": plan.details,
        }
    await plan.apply()
    # The plan has shown every other effect.
    return {"notes": await _report_pause(cluster, plan)}


async def _report_pause(cluster: Cluster, plan: Plan) -> list[str]:
    """Return a warning if the deploys from Git of a stack that has just changed are paused."""
    try:
        views = await cluster.git.status(plan.redefines) if plan.redefines else ()
    except ClientError:  # The change has been applied, and must not appear to have failed.
        return []
    paused = (view for view in views if view.state is GitState.PAUSED)
    return [f"warning: {list_messages(view)[0]}" for view in paused]


async def _warn_of_pause(cluster: Cluster, plan: Plan) -> list[str]:
    """Return a warning if a change will pause the deploys of a stack from Git."""
    if not plan.redefines:
        return []
    return [
        f"warning: this will pause deploys from Git for stack {view.stack}, so that the next "
        f"commit does not undo it; to resume them later: skep stack follow {view.stack}"
        for view in await cluster.git.status(plan.redefines)
        if view.state is not GitState.PAUSED
    ]
