"""The Images page: the status of each service's image, updates, and the built-in registry."""

from __future__ import annotations

import shlex

from skep.client import Cluster
from skep.client.releases import choose_stack_release
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ResolveImage
from skep.domain.options.option import with_value
from skep.domain.releases import step_jobs
from skep.domain.rows.image_checks import CHECKS_OFF, ImageState, ImageStatus
from skep.domain.rows.images import image_users
from skep.domain.rows.objects import Service
from skep.domain.rows.users import UserRole
from skep.domain.spec.imagename import parse_image
from skep.domain.storage import has_writable_storage
from skep.explain import image_checks, interruptions
from skep.explain.canary import describe_strategy
from skep.explain.images import warnings as list_image_warnings
from skep.explain.text import pluralize
from skep.ui.calls import (
    BadRequest,
    Change,
    Override,
    Params,
    Plan,
    Read,
    Result,
    require_permission,
    require_str,
)
from skep.ui.offers import Offer


async def read(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the status of each service's image, and the images in the built-in registry."""
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    views = await cluster.services.list()
    users = image_users(view.service.spec for view in views)
    checked = [(view.service, view.image_status) for view in views if view.image_status is not None]
    # Pre-start steps are updated with their service.
    steps = {job.name for view in views for job in step_jobs(view.service.spec)}
    checked = [item for item in checked if item[0].name not in steps]
    checked.sort(key=lambda item: not item[1].is_outdated)
    is_off = any(status.reason == CHECKS_OFF for _, status in checked)
    return {
        "warnings": [f"{CHECKS_OFF}; to turn them on: skep cluster update --image-checks"] * is_off,
        "check": [Offer("Check now", "check-images")] if checked and not is_off else [],
        "services": [_build_row(service, status) for service, status in checked],
        "stored": [
            {
                "name": f"{image.name}:{image.tag}" if image.tag else image.name,
                "digest": image.digest,
                "size": image.size_bytes,
                "pushed": image.pushed_at_ns // SECOND_NS,
                "nodes": sorted(names.get(c.node_id, "") for c in image.copies if c.is_complete),
                "services": users.get(image.id, ()),
            }
            for image in await cluster.images.list()
        ],
    }


def _build_row(service: Service, status: ImageStatus) -> dict[str, object]:
    label, name = image_checks.get_label(status), service.name
    return {
        "name": name,
        "image": service.spec.task.run.image,
        "status": (image_checks.SEVERITIES.get(label, ""), label),
        "checked": status.checked_at_ns // SECOND_NS,
        "details": image_checks.describe_details(status, service.auto_update),
        "offers": [
            Offer(
                text,
                "update-image",
                {"ref": name, "image": image},
                title=f"Update {name} to {image}",
                service=name,
                revision=service.revision,
            )
            for image, text in _list_updates(service, status).items()
        ],
    }


def _list_updates(service: Service, status: ImageStatus) -> dict[str, str]:
    """Return the newer images of a service, each with the label of its button."""
    image = service.spec.task.run.image
    updates = {image: "Update"} if status.state is ImageState.MOVED else {}
    for tag in filter(None, (status.newer_tag, status.newer_major_tag)):
        updates[f"{image.removesuffix(':' + parse_image(image).tag)}:{tag}"] = f"Update to {tag}"
    return updates


async def check(cluster: Cluster, params: Params) -> Plan:
    """Plan to check the registries now."""

    async def apply() -> Result:
        pending = await cluster.images.check()
        note = f"warning: {pluralize(pending, 'check')} still running; results may be from earlier"
        return Result(notes=(note,) if pending else ())

    return Plan(
        effects=(
            "registries will be checked for newer images, as far as their rate limits allow",
            "this can take 40 seconds, and changes no service",
        ),
        command="skep image outdated",
        apply=apply,
    )


async def update(cluster: Cluster, params: Params) -> Plan:
    """Plan the update of a service to one of the newer images that the last check has found."""
    view, image = await cluster.services.get(require_str(params, "ref")), params.get("image")
    service, status = view.service, view.image_status
    await require_permission(cluster, service=service.id)
    if status is None or not isinstance(image, str) or image not in _list_updates(service, status):
        raise BadRequest(f"that image is no longer an update for {service.name}; check again")
    old, name = service.spec.task.run.image, service.name
    spec = with_value(service.spec, "task.run.image", image)
    policy = await choose_stack_release(cluster, service, spec, ResolveImage.ALWAYS)
    tasks = await cluster.tasks.list(service=service.id)
    has_storage = has_writable_storage(spec, tasks)
    is_major = image != old and parse_image(image).tag == status.newer_major_tag
    downtime = interruptions.warning([view], tasks, await cluster.nodes.list())
    goal = f"the image that {image} has now" if image == old else f"{image}, from {old}"
    strategy = describe_strategy(spec) or "a rolling update"

    async def apply() -> Result:
        if service.stack_id is not None and policy is not None:
            response = await cluster.stacks.release(service.stack_id, spec, policy)
            problems, is_changed = dict(response.image_problems), bool(response.updated)
            notes = (*response.image_notes, *response.data_notes, *response.spec_notes)
        else:
            new = await cluster.services.change(
                service.id,
                lambda current: with_value(current, "task.run.image", image),
                resolve_image=ResolveImage.ALWAYS,
            )
            problems, is_changed = {name: new.image_problem}, new.spec != service.spec
            notes = tuple(map(str, new.notes))
        warnings = (line.removeprefix("skep: ") for line in list_image_warnings([spec], problems))
        unchanged = [f"warning: {name} was not updated, and keeps its image"] * (not is_changed)
        return Result(notes=(*unchanged, *warnings, *notes), goto=f"/service/{name}")

    return Plan(
        effects=(
            *([image_checks.describe_storage_risk(name)] if has_storage else []),
            *(["warning: this is a new major version; read its release notes"] if is_major else []),
            f"{name} will be updated to {goal}",
            *(
                ["its pre_start steps and the jobs that share its image will follow"]
                if policy
                else []
            ),
            f"release strategy: {strategy}",
            *filter(None, [downtime]),
        ),
        command=shlex.join(("skep", "service", "update", "--image", image, name)),
        is_dangerous=has_storage,
        redefines=service.stack_id,
        starts=[service],
        overrides=None
        if image == old
        else Override(
            service.stack_id, name, lambda listed: with_value(listed, "task.run.image", image)
        ),
        apply=apply,
    )


CHANGES = (
    Change("check-images", "Control/CheckImages", check, role=UserRole.VIEWER),
    Change("update-image", "Control/UpdateService", update),
)
READS = (Read("images", "Control/ListImages", read),)
