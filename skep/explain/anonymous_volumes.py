"""Notes and warnings about what a deploy does with anonymous volumes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.releases import step_jobs
from skep.domain.rows.objects import Task, Volume
from skep.domain.spec.service import (
    DOCKER,
    ServiceMode,
    ServiceSpec,
)
from skep.domain.storage import (
    is_anonymous,
    is_single_replica,
    may_retain_anonymous_volumes,
    normalize_path,
    retained_targets,
)
from skep.explain.text import join_names


def anonymous_volume_notes(specs: Sequence[ServiceSpec], tasks: Sequence[Task]) -> list[str]:
    """Describe whether each service's anonymous volumes are retained, and how to change that.

    Image-declared volumes are discovered when a task is prepared.
    """
    lines, retained = [], []
    steps = {job.name for spec in specs for job in step_jobs(spec)}
    for spec in (spec for spec in specs if spec.name not in steps):
        service_tasks = [task for task in tasks if task.service_name == spec.name]
        prepared = (
            task for task in service_tasks if task.status.volumes or task.healthy_at_ns is not None
        )
        latest = max(prepared, key=lambda task: task.created_at_ns, default=None)
        targets = {
            normalize_path(mount.target) for mount in spec.task.run.mounts if is_anonymous(mount)
        }
        targets.update(target for target, _ in (latest.status.volumes if latest else ()))
        if targets and spec.task.engine == DOCKER:
            has_retained = any(task.volumes for task in service_tasks if task.is_wanted)
            listed = ", ".join(sorted(targets))
            is_retained = is_single_replica(spec) and may_retain_anonymous_volumes(spec)
            if is_retained:
                retained.append((spec.name, listed))
            elif not spec.task.scratch_volumes:
                lines.append(_describe_scratch(spec, listed, has_retained=has_retained))
            if step_jobs(spec) and is_retained:
                lines.append(
                    f"warning: {spec.name}: pre_start cannot access anonymous volumes "
                    f"({listed}); to work on that data, use a named volume or 'per_replica: true'"
                )
    if retained:
        names = join_names([name for name, _ in retained])
        paths = f" ({retained[0][1]})" if len(retained) == 1 else ""
        lines.append(
            f"note: {names}: anonymous volumes{paths} are retained and pin their service to its "
            "node; 'x-scratch-volumes: true' deletes them with each task instead"
        )
    return lines


def unmounted_volume_notes(
    specs: Sequence[ServiceSpec], tasks: Sequence[Task], volumes: Iterable[Volume]
) -> list[str]:
    """Warn about retained anonymous volumes that are no longer mounted after a deploy.

    For example, a named volume may have replaced them.
    """
    mounted = {name for task in tasks if task.is_wanted for _, name in task.status.volumes}
    mounted.update(mount.source for spec in specs for mount in spec.task.run.mounts)
    stopped = {spec.name for spec in specs if spec.replicas == 0}
    # The specs have the file's replica counts, so only the tasks show that a service is sleeping.
    awake = {t.service_name for t in tasks if t.is_wanted and t.healthy_at_ns is not None}
    sleeping = [spec for spec in specs if spec.can_sleep and spec.name not in awake]
    return [
        f"warning: volume {volume.name} still contains data from {mount.services[-1]} at "
        f"{mount.target}, but no task mounts it; mount it as an external volume, or delete it: "
        f"skep volume rm {volume.name}"
        for volume in volumes
        if (mount := volume.anonymous) is not None
        and volume.name not in mounted
        and not (volume.ledger.losses or stopped.intersection(mount.services))
        and not any(retained_targets(spec, [volume]) for spec in sleeping)
    ]


def _describe_scratch(spec: ServiceSpec, targets: str, *, has_retained: bool) -> str:
    subject = f"note: {spec.name}: anonymous volumes ({targets})"
    if spec.has_members:
        return (
            f"warning: {spec.name}: members lose the data in {targets} whenever their task is "
            "replaced; mount a named volume there, or set 'x-scratch-volumes: true'"
        )
    exception = ", except in the replica that already has data" if has_retained else ""
    name = " with {{.Task.Slot}} in its name" if spec.mode is ServiceMode.REPLICATED else ""
    return (
        f"{subject} are scratch space, deleted with each task{exception}; mount a named "
        f"volume{name} to keep the data"
    )
