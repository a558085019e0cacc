"""Rules for services whose replicas are members of a cluster, such as those of a database."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.rows.objects import Task
from skep.domain.spec.service import DisruptionBudget, ServiceMode, ServiceSpec
from skep.domain.spec.storage import MountKind

_SLOT_TEMPLATE = ".Task.Slot"
# The smallest cluster that keeps its quorum when one member is unavailable.
_MIN_QUORUM_REPLICAS = 3


def is_numbered(spec: ServiceSpec) -> bool:
    """Return whether a replicated service has the slot number in its hostname or a volume name."""
    run = spec.task.run
    volumes = (mount.source for mount in run.mounts if mount.kind is MountKind.VOLUME)
    return spec.mode is ServiceMode.REPLICATED and any(
        _SLOT_TEMPLATE in name for name in (run.container.hostname, *volumes)
    )


def budget_of(spec: ServiceSpec) -> DisruptionBudget | None:
    """Return a service's explicit or default disruption budget, or None if it has none."""
    if spec.disruption_budget is not None:
        return spec.disruption_budget
    has_default = spec.has_members or (spec.replicas >= _MIN_QUORUM_REPLICAS and is_numbered(spec))
    return DisruptionBudget() if has_default else None


def find_leader(tasks: Iterable[Task]) -> Task | None:
    """Return the task that leads a service, or None if no task or several tasks claim to."""
    claimants = [
        task
        for task in tasks
        if task.status.is_leader and not task.is_terminal and task.lost_at_ns is None
    ]
    return claimants[0] if len(claimants) == 1 else None
