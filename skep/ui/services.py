"""Web UI actions for services and tasks."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator
from functools import partial

from skep.client import Cluster
from skep.client.conflicts import storage_notes
from skep.client.convergence import is_paused
from skep.domain.base import pairs, replace
from skep.domain.members import budget_of
from skep.domain.messages.control import ServiceView
from skep.domain.releases import needs_steps
from skep.domain.rows.objects import Service
from skep.domain.spec.modes import scaling_error
from skep.domain.spec.service import ServiceMode, ServiceSpec
from skep.explain import diff as differ
from skep.explain.autoscale import MANUAL_SCALE_NOTE
from skep.explain.text import pluralize
from skep.ui import lifecycle
from skep.ui.accounts import compute
from skep.ui.calls import (
    TEXT_BYTES,
    BadRequest,
    Change,
    Override,
    Params,
    Plan,
    optional_int,
    require_str,
)
from skep.ui.forms import Field
from skep.ui.offers import Offer


async def scale(cluster: Cluster, params: Params) -> Plan:
    """Plan a change to a service's replica count."""
    view = await cluster.services.get(require_str(params, "ref"))
    name, replicas = view.service.name, optional_int(params, "replicas")
    if replicas is None or replicas < 0:
        raise BadRequest("invalid replica count: must be 0 or greater")
    if error := scaling_error(view.service.spec, replicas):
        raise BadRequest(error)
    if view.service.is_stopped and replicas == view.service.spec.replicas:
        raise BadRequest(f"{name} is stopped with this replica count; start it instead")
    current = 0 if view.service.is_stopped else view.service.spec.replicas
    effect = f"{name} has {pluralize(current, 'replica')}; {_describe_scaling(replicas - current)}"
    notes = [MANUAL_SCALE_NOTE] if view.service.spec.autoscale else []
    notes += await storage_notes(cluster, [replace(view.service.spec, replicas=replicas)])
    return Plan(
        effects=(effect, *notes),
        command=f"skep service scale {name}={replicas}",
        overrides=Override(
            view.service.stack_id, name, lambda spec: replace(spec, replicas=replicas)
        ),
        starts=[view.service],
        apply=lambda: cluster.services.scale(view.service.id, replicas),
    )


def _describe_scaling(delta: int) -> str:
    if delta == 0:
        return "nothing will change"
    tasks = pluralize(abs(delta), "task")
    return f"{tasks} will be started" if delta > 0 else f"{tasks} will be stopped"


async def rollback(cluster: Cluster, params: Params) -> Plan:
    """Plan a service rollback to an earlier revision."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    revision = optional_int(params, "revision")
    revisions = await cluster.services.history(service.id)
    target = revision or service.previous_revision
    if target is None:
        raise BadRequest(f"{service.name} has no earlier revision")
    image = next((r.spec.task.run.image for r in revisions if r.number == target), "")
    spec = f"revision {target} ({image})" if image else f"revision {target}"
    restored = [
        replace(r.spec, replicas=service.spec.replicas) for r in revisions if r.number == target
    ]

    def restore(listed: ServiceSpec) -> ServiceSpec:
        return replace(restored[0], replicas=listed.replicas) if restored else listed

    send = partial(
        cluster.services.rollback, service.id, revision=revision, version=service.version
    )
    option = f" --to {revision}" if revision else ""
    return Plan(
        effects=(
            f"{service.name} will be rolled back to {spec}",
            "tasks of other revisions will be replaced in a rolling update",
            *await storage_notes(cluster, restored),
        ),
        command=f"skep service rollback {service.name}{option}",
        redefines=service.stack_id,
        overrides=Override(service.stack_id, service.name, restore),
        starts=[service],
        apply=send,
        apply_with_new_storage=partial(send, accept_new_storage=True),
    )


async def restart(cluster: Cluster, params: Params) -> Plan:
    """Plan a restart of one task."""
    task = await cluster.tasks.get(require_str(params, "ref"))
    effect = f"{task.name} will be stopped as soon as its replacement is ready"
    if budget_of((await cluster.services.get(task.service_id)).service.spec) is not None:
        effect += " and its disruption budget allows it"
    return Plan(
        effects=(effect,),
        apply=lambda: cluster.tasks.restart(task.id),
    )


async def restart_all(cluster: Cluster, params: Params) -> Plan:
    """Plan a restart of all of a service's tasks."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    return Plan(
        effects=(f"all {service.name} tasks will be replaced according to the update policy",),
        command=f"skep restart service/{service.name}",
        starts=[service],
        apply=lambda: cluster.services.restart(service.id),
    )


async def remove(cluster: Cluster, params: Params) -> Plan:
    """Plan the removal of a service."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    is_listed = False
    if service.stack_id:
        stack = await cluster.stacks.get(service.stack_id)
        is_listed = any(spec.name == service.name for spec in stack.spec.services)
    return Plan(
        effects=(
            f"{service.name} and its revisions will be removed, and its tasks will be stopped",
        ),
        command=f"skep service rm {service.name}",
        overrides=Override(service.stack_id, service.name),
        redefines=service.stack_id if is_listed else None,
        is_dangerous=True,
        apply=lambda: cluster.services.remove(service.id),
    )


async def edit(cluster: Cluster, params: Params) -> Plan:
    """Plan an update to a service's image or environment. `env` has one KEY=VALUE per line."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    run = service.spec.task.run
    image, env = str(params.get("image") or ""), _parse_env(str(params.get("env") or ""))

    def change(spec: ServiceSpec) -> ServiceSpec:
        # Keep the pinned digest if the image is unchanged.
        digest = spec.task.run.image_digest if image == spec.task.run.image else ""
        changed = replace(spec.task.run, image=image, image_digest=digest, env=pairs(env))
        return replace(spec, task=replace(spec.task, run=changed))

    differences = await compute(differ.changes, service.spec, change(service.spec))
    if not differences:
        raise BadRequest("no changes to apply")
    old_env = dict(run.env)
    args = ["--image", image] if image != run.image else []
    for key in (key for key in env if env[key] != old_env.get(key)):
        args += ["--env-add", f"{key}={env[key]}"]
    for key in old_env.keys() - env.keys():
        args += ["--env-rm", key]
    command = shlex.join(("skep", "service", "update", service.name, *args))
    replaced = "its tasks will be replaced according to its update policy"
    stack_id, new = service.stack_id, change(service.spec)
    if stack_id is not None and needs_steps(service.spec, new):
        steps = (
            "its pre_start steps will run first; if one fails, the current release keeps running"
        )
        return Plan(
            effects=(*differ.lines(differences), steps, replaced),
            command=command,
            redefines=stack_id,
            overrides=Override(stack_id, service.name, change),
            starts=[service],
            apply=lambda: cluster.stacks.release(stack_id, new),
        )
    return Plan(
        effects=(*differ.lines(differences), replaced),
        command=command,
        redefines=stack_id,
        overrides=Override(stack_id, service.name, change),
        starts=[service],
        apply=lambda: cluster.services.change(service.id, change),
    )


def _parse_env(lines: str) -> dict[str, str]:
    env = {}
    for number, line in enumerate(lines.splitlines(), 1):
        if not line.strip():
            continue
        key, separator, value = line.partition("=")
        if not separator or not key.strip():
            raise BadRequest(f"invalid environment variable in line {number}: expected KEY=VALUE")
        env[key.strip()] = value
    return env


async def resume(cluster: Cluster, params: Params) -> Plan:
    """Plan the resumption of a paused update."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    name = service.name
    if not is_paused(service):
        raise BadRequest(f"the update of {name} is not paused")
    return Plan(
        effects=(f"the update of {name} will continue with the remaining slots",),
        command=f"skep service update {name}",
        starts=[service],
        apply=lambda: cluster.services.change(service.id, lambda spec: spec),
    )


def offer_edit(service: Service) -> Offer:
    """Offer to change a service's image and environment."""
    run = service.spec.task.run
    return Offer(
        "Edit",
        "edit",
        {"ref": service.name},
        title=f"Edit: {service.name}",
        values={"image": run.image, "env": "\n".join(f"{key}={value}" for key, value in run.env)},
        service=service.id,
        revision=service.revision,
    )


def offer_changes(view: ServiceView, revisions: Collection[int]) -> Iterator[Offer]:
    """Offer the changes that apply to a service now, given the numbers of its stored revisions."""
    service = view.service

    def offer(label: str, change: str, revision: int | None = None, **values: object) -> Offer:
        title, params = f"{label}: {service.name}", {"ref": service.name}
        return Offer(
            label, change, params, title=title, values=values, service=service.id, revision=revision
        )

    if service.spec.mode is ServiceMode.REPLICATED:
        yield offer("Scale", "scale", replicas=service.spec.replicas)
    yield offer_edit(service)
    if is_paused(service):
        yield offer("Resume update", "resume")
    if service.job is None and service.previous_revision in revisions:
        yield offer("Roll back", "rollback", service.previous_revision)
    if service.job is None:
        yield offer("Restart", "restart-service")
    yield from lifecycle.offer_for_service(view)
    yield offer("Remove", "remove")


_REPLICAS = Field(name="replicas", label="Replicas", kind="number", is_required=True)
_IMAGE = Field(name="image", label="Image")
_ENV = Field(name="env", label="Environment", kind="multiline", help="One KEY=VALUE per line.")

CHANGES = (
    Change("scale", "Control/UpdateService", scale, (_REPLICAS,)),
    Change("edit", "Control/UpdateService", edit, (_IMAGE, _ENV), limit_bytes=TEXT_BYTES),
    Change("rollback", "Control/RollbackService", rollback),
    Change("resume", "Control/UpdateService", resume),
    Change("restart", "Control/RestartTask", restart),
    Change("restart-service", "Control/UpdateService", restart_all),
    Change("remove", "Control/RemoveService", remove),
)
