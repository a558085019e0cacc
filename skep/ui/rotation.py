"""Rotates a secret: creates its successor, and releases it to the services that use it.

Secrets are immutable, so the old one stays, and a rollback returns the services to it.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Sequence

from skep.client import ClientError, Cluster
from skep.client.releases import SecretUsers, group_secret_users, replace_secret
from skep.domain.base import replace
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.files import SecretView
from skep.domain.project import part_prefix
from skep.domain.spec.storage import SecretSpec
from skep.domain.storage import has_writable_storage
from skep.explain.text import join_names
from skep.ui.calls import (
    FILES_BYTES,
    BadRequest,
    Change,
    Override,
    Params,
    Plan,
    Result,
    require_permission,
    require_str,
)
from skep.ui.deploy_effects import describe_plan
from skep.ui.forms import Field
from skep.ui.offers import Offer


def list_offers(secret: SecretView) -> list[Offer]:
    """Return the offer to rotate a secret, if services use it other than as a project mount."""
    offer = Offer("Rotate", "rotate-secret", {"ref": secret.name}, stack=secret.stack)
    is_shipped = bool(secret.stack) and secret.name.startswith(part_prefix(secret.stack))
    return [offer] if secret.services and not is_shipped else []


async def rotate(cluster: Cluster, params: Params) -> Plan:
    """Plan to give the services that use a secret the value in `data`."""
    old = await cluster.secrets.get(require_str(params, "ref"))
    for name in old.services:
        context = f"cannot update {name}, which uses this secret: "
        await require_permission(cluster, service=name, context=context)
    groups = await group_secret_users(cluster, old)
    new = SecretSpec(
        name=old.family or _choose_name(old.name, [s.name for s in await cluster.secrets.list()]),
        data=require_str(params, "data").encode(),
        labels=old.labels,
        is_template=old.is_template,
    )
    created = f"a new version of secret {new.name}" if old.family else f"secret {new.name}"
    effects = [*_list_warnings(groups, new), f"{created} will be created"]
    for group in groups:
        effects += await _describe_release(cluster, group, old, new)
    effects.append("the old value will be retained, so that a rollback restores it")
    remedy = "put the new value in the secret's source" if old.family else f"refer to {new.name}"
    return Plan(
        effects=tuple(effects),
        overrides=tuple(Override(g.stack.stack.id, remedy=remedy) for g in groups if g.stack),
        redefines=tuple({s.stack_id: None for g in groups for s in g.services if s.stack_id}),
        starts=[service for group in groups for service in group.services],
        apply=lambda: _apply(cluster, groups, old, new),
    )


def _choose_name(name: str, taken: Sequence[str]) -> str:
    """Return the next free name in the series "key", "key-v2", "key-v3"."""
    match = re.fullmatch(r"(.+)-v([0-9]{1,6})", name)
    base, version = (match[1], int(match[2])) if match else (name, 1)
    names = (f"{base}-v{number}" for number in itertools.count(version + 1))
    return next(candidate for candidate in names if candidate not in taken)


def _list_warnings(groups: Sequence[SecretUsers], new: SecretSpec) -> list[str]:
    services = [service for group in groups for service in group.services]
    warnings = []
    if names := [service.name for service in services if has_writable_storage(service.spec)]:
        warnings.append(
            f"this does not change a password that is saved in the storage of {join_names(names)}, "
            "such as that of a database user; change it there too"
        )
    if new.data != new.data.strip() and b"\n" not in new.data.strip():
        warnings.append("the value starts or ends with whitespace, which is part of the secret")
    return [f"warning: {warning}" for warning in warnings]


async def _describe_release(
    cluster: Cluster, group: SecretUsers, old: SecretView, new: SecretSpec
) -> list[str]:
    if group.stack is None:
        return [f"{group.services[0].name} will be updated and its tasks replaced"]
    spec, partial = group.build_stack(old, new.name)
    plan = await cluster.stacks.plan(
        spec, secrets=[new], resolve_image=ResolveImage.CHANGED, partial=partial
    )
    if old.family and not plan.is_changed:
        raise BadRequest(f"secret {old.name} already has this value")
    return await describe_plan(cluster, replace(plan, files_created=()))


async def _apply(
    cluster: Cluster, groups: Sequence[SecretUsers], old: SecretView, spec: SecretSpec
) -> Result:
    new = await cluster.secrets.create(spec, stack=old.stack, versioned=bool(old.family))
    notes: list[str] = []
    for group in groups:
        try:
            notes.append(await _release(cluster, group, old, new))
        except ClientError as error:
            if notes:
                raise BadRequest(
                    f"the rotation is incomplete: {error}; {'; '.join(notes)}; rotate {old.name} "
                    "again for the remaining services"
                ) from None
            # A stack's unused versions are garbage-collected, and this may be an earlier one.
            if not old.family:
                with contextlib.suppress(ClientError):
                    await cluster.secrets.remove(new.id)
            raise
    return Result(notes=tuple(notes), goto=f"/file/{new.name}")


async def _release(cluster: Cluster, group: SecretUsers, old: SecretView, new: SecretView) -> str:
    if group.stack is None:
        service = await cluster.services.change(
            group.services[0].id, lambda spec: replace_secret(spec, old, new.name, new.id)
        )
        return f"service {service.name} is rolling out revision {service.revision} with {new.name}"
    spec, partial = group.build_stack(old, new.name, new.id)
    response = await cluster.stacks.deploy(
        spec, resolve_image=ResolveImage.CHANGED, partial=partial, message=f"Rotate {old.name}"
    )
    return f"stack {spec.name} is rolling out revision {response.stack.revision} with {new.name}"


_FIELDS = (Field(name="data", label="New value", kind="multiline", is_required=True),)

CHANGES = (
    Change("rotate-secret", "Control/CreateSecret", rotate, _FIELDS, limit_bytes=FILES_BYTES),
)
