"""Cross-field rules for services with `x-members`."""

from __future__ import annotations

from skep.domain.project import display
from skep.domain.spec.service import ServiceMode, ServiceSpec, UpdateOrder
from skep.domain.storage import is_anonymous, writable_storage_of
from skep.errors import invalid_field


def check_members(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service's settings do not let each member keep separate data."""
    if not spec.has_members:
        return
    if spec.mode is not ServiceMode.REPLICATED:
        raise invalid_field(
            f"{field}.has_members",
            f"not supported in mode '{spec.mode.value}', because members are long-running tasks "
            "with slot numbers; use mode 'replicated' or remove it",
        )
    for index, mount in enumerate(spec.task.run.mounts):
        where, target = f"{field}.task.run.mounts[{index}]", mount.target[:80]
        if mount.is_read_only:
            continue
        if mount.project is not None:
            raise invalid_field(
                where,
                f"members cannot write to the relative mount {display(mount.project.path)[:80]}, "
                f"which is one volume for all replicas; use a named volume, as in 'data:{target}', "
                "or add ':ro'",
            )
        if is_anonymous(mount) and not spec.task.scratch_volumes:
            raise invalid_field(
                where,
                f"members would lose the anonymous volume {target} with each task; give it a "
                f"name, as in 'data:{target}', or set 'x-scratch-volumes: true'",
            )
    for name, policy in (("update", spec.update), ("rollback", spec.rollback)):
        if policy.order is UpdateOrder.START_FIRST and (storage := writable_storage_of(spec)):
            raise invalid_field(
                f"{field}.{name}.order",
                f"with start-first, two tasks of a member would write to "
                f"{storage[0].mount.target[:80]} at the same time; remove it",
            )
