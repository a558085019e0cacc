"""The reads and changes of the web UI, which use the same API calls as the CLI.

Each area has a module that is listed in `_AREAS`, and that declares `CHANGES`, `READS` or both:

    CHANGES = (Change("scale", "Control/UpdateService", scale, (Field(name=..., label=...),)),)
    READS = (Read("service", "Control/GetService", service),)

A read handler puts an `Offer` wherever its result should have a button, whoever is asking:

    Offer("Scale", "scale", {"ref": name}, values={"replicas": 2}, service=name)

`perform_read` replaces the offers that the user may not use with null. The browser shows an offer's
form and then its `Plan`, with the effects and the equivalent command. When the user confirms, the
change is planned again, and is applied only if the plan is still the one that was shown.

The types are in `skep.ui.calls`, `skep.ui.forms` and `skep.ui.offers`.
"""

from __future__ import annotations

import dataclasses
import hashlib
import importlib
from collections.abc import Mapping

import msgspec

from skep.client import ClientError, Cluster, FailedPrecondition, PermissionDenied
from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.releases import with_preserved_fields
from skep.domain.rows.git import GitState, GitView
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import StackSpec
from skep.errors import NEW_STORAGE_ADVICE
from skep.explain.following import list_messages
from skep.explain.text import join_names
from skep.ui.actions import SESSION_ACTIONS, Action
from skep.ui.calls import NO_BODY_BYTES, BadRequest, Change, Override, Params, Plan, Read, Result
from skep.ui.offers import encode_for

_AREAS = (
    "backup_setup",
    "backups",
    "canary",
    "details",
    "files",
    "git",
    "hosts",
    "images",
    "lifecycle",
    "nodes",
    "notifications",
    "operations",
    "reads",
    "rotation",
    "routers",
    "services",
    "setup",
    "stacks",
    "user_admin",
    "volumes",
)
_MODULES = [importlib.import_module(f"skep.ui.{name}") for name in _AREAS]

CHANGES: Mapping[str, Change] = {
    change.name: change for module in _MODULES for change in getattr(module, "CHANGES", ())
}
READS: Mapping[str, Read] = {
    read.name: read for module in _MODULES for read in getattr(module, "READS", ())
}
ACTIONS: Mapping[str, Action] = {
    **SESSION_ACTIONS,
    **{f"/ask/{r.name}": Action(f"skep.v1.{r.call}", NO_BODY_BYTES) for r in READS.values()},
    **{f"/do/{c.name}": Action(f"skep.v1.{c.call}", c.limit_bytes) for c in CHANGES.values()},
}
"""The required permission and size limit of every endpoint, by request path."""


async def perform_read(cluster: Cluster, role: UserRole, name: str, params: Params) -> msgspec.Raw:
    """Perform a read, and return its JSON with only the offers that the user may use."""
    result = await READS[name].handle(cluster, {**params, "role": role})
    return msgspec.Raw(await encode_for(cluster, role, CHANGES, result))


async def change_as(cluster: Cluster, role: UserRole, name: str, params: Params) -> object:
    """Call `plan_or_apply` if a role may make this change.

    The manager decides in any case, but often only once the user has confirmed a plan.
    """
    if name in CHANGES and not role.includes(needed := CHANGES[name].role):
        raise PermissionDenied(f"this requires the {needed.value} role; your role is {role.value}")
    return await plan_or_apply(cluster, name, params)


async def plan_or_apply(cluster: Cluster, name: str, params: Params) -> dict[str, object]:
    """Plan a change, and apply it if the user has confirmed this plan.

    A confirmation has `is_confirmed`, the `digest` of the plan that was shown, and any text that
    the plan asks for as `confirmation`. Only a plan that is not dangerous can be applied unseen.

    Returns:
        The `Result` and `is_applied`, or else the plan.
    """
    if name not in CHANGES:
        raise BadRequest(f"unknown action {name[:40]!r}")
    plan = await CHANGES[name].plan(cluster, params)
    digest = _digest(plan)
    shown = params.get("digest", None if plan.is_dangerous else digest)
    apply, accepted = plan.apply, f"{digest} with new storage"
    if plan.apply_with_new_storage and shown == accepted:
        apply, shown = plan.apply_with_new_storage, digest
    if not params.get("is_confirmed") or shown != digest:
        return await _describe(cluster, plan, params, digest)
    if plan.confirmation and params.get("confirmation") != plan.confirmation:
        raise BadRequest(f"type {plan.confirmation!r} to confirm; nothing was changed")
    try:
        outcome = await apply()
    except FailedPrecondition as error:
        if not (error.needs_confirmation and plan.apply_with_new_storage):
            raise
        effects = (f"warning: {error.message.removesuffix(NEW_STORAGE_ADVICE)}", *plan.effects)
        warned = dataclasses.replace(plan, effects=effects, is_dangerous=True)
        return await _describe(cluster, warned, params, accepted)
    result = outcome if isinstance(outcome, Result) else Result()
    # The plan has shown every other effect.
    result = replace(result, notes=(*result.notes, *await _report_pause(cluster, plan)))
    return {**msgspec.structs.asdict(result), "notes": list(result.notes), "is_applied": True}


async def _describe(cluster: Cluster, plan: Plan, params: Params, digest: str) -> dict[str, object]:
    return {
        "effects": (
            *(await _warn_of_pause(cluster, plan) or await _warn_of_undo(cluster, plan)),
            *_warn_of_start(plan),
            *plan.effects,
        ),
        "command": plan.command and plan.command + str(params.get("at", "")),
        "is_dangerous": plan.is_dangerous,
        "details": plan.details,
        "confirmation": plan.confirmation,
        "digest": digest,
    }


def _digest(plan: Plan) -> str:
    content = (plan.effects, plan.details) if plan.identity is None else plan.identity
    parts = content, _warn_of_start(plan), plan.is_dangerous, plan.confirmation
    return hashlib.sha256(msgspec.json.encode(parts, order="sorted")).hexdigest()


def _warn_of_start(plan: Plan) -> list[str]:
    names = sorted(service.name for service in plan.starts if service.is_stopped)
    return [f"warning: stopped services will be started: {join_names(names)}"] if names else []


async def _read_sources(cluster: Cluster, plan: Plan) -> list[GitView]:
    stacks = plan.redefines if isinstance(plan.redefines, tuple) else (plan.redefines,)
    return [view for stack in stacks if stack for view in await cluster.git.status(stack)]


async def _report_pause(cluster: Cluster, plan: Plan) -> list[str]:
    """Return a warning if the deploys from Git of a stack that has just changed are paused."""
    try:
        views = await _read_sources(cluster, plan)
    except ClientError:  # The change has been applied, and must not appear to have failed.
        return []
    paused = (view for view in views if view.state is GitState.PAUSED)
    return [f"warning: {list_messages(view)[0]}" for view in paused]


async def _warn_of_pause(cluster: Cluster, plan: Plan) -> list[str]:
    """Return a warning if a change will pause the deploys of a stack from Git."""
    return [
        f"warning: this will pause deploys from Git for stack {view.stack}, so that the next "
        f"commit does not undo it; to resume them later: skep stack follow {view.stack}"
        for view in await _read_sources(cluster, plan)
        if view.state is not GitState.PAUSED
    ]


async def _warn_of_undo(cluster: Cluster, plan: Plan) -> list[str]:
    """Return a warning for each stack whose next deploy will undo a change."""
    warnings = []
    for override in plan.overrides if isinstance(plan.overrides, tuple) else (plan.overrides,):
        if override is None or not override.stack:
            continue
        stack = await cluster.stacks.get(override.stack)
        if _is_undone(stack.spec, override):
            warnings.append(
                f"warning: the next deploy of stack {stack.name} will undo this change, unless "
                f"you {override.remedy}"
            )
    return warnings


def _is_undone(stack: StackSpec, override: Override) -> bool:
    listed = next((spec for spec in stack.services if spec.name == override.service), None)
    if listed is None or override.edit is None:
        return listed is not None or not override.service
    edited = override.edit(listed)
    deployed = with_preserved_fields(listed, edited, stack.preserve_replicas)
    # The counter of forced updates is not part of the file.
    return deployed != with_value(edited, "task.force_update", deployed.task.force_update)
