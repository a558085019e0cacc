"""Validation rules that depend on a service's mode."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.spec.jobs import Overlap
from skep.domain.spec.service import ServiceMode, ServiceSpec, UpdatePolicy
from skep.errors import invalid_field

REPLICAS_LIMIT = 10_000
NO_REPLICAS = "not supported in a global mode, which runs one task on each eligible node; remove it"
NO_JOB = "only supported for jobs; use mode 'replicated-job' or remove it"
NO_UPDATES = "not supported for jobs, where each new spec starts a new run; remove it"
ONE_RUN_AT_A_TIME = (
    "runs of this job must not overlap, because it stops when its node is disconnected; use "
    "'forbid', 'queue' or 'replace'"
)


def with_replicas(spec: ServiceSpec, replicas: int) -> ServiceSpec:
    """Return the spec with a replica count, limited to its autoscaling range."""
    count = replicas if spec.autoscale is None else spec.autoscale.clamp(replicas)
    return spec if count == spec.replicas else replace(spec, replicas=count)


def with_replicas_of(new: ServiceSpec, current: ServiceSpec) -> ServiceSpec:
    """Return a new spec that keeps the current replica count as far as possible."""
    # Nothing would wake a service that was asleep when it stopped being autoscaled.
    minimum = int(current.autoscale is not None and new.autoscale is None)
    return with_replicas(new, max(current.replicas, minimum))


def scaling_error(spec: ServiceSpec, replicas: int) -> str:
    """Describe why a service cannot be scaled to a count, or return "" if it can."""
    if (policy := spec.autoscale) is not None and policy.clamp(replicas) != replicas:
        return (
            f"cannot scale {spec.name} to {replicas}: it is autoscaled between "
            f"{policy.min_replicas} and {policy.max_replicas} replicas; change x-autoscale, or use "
            "'skep service update' with --autoscale-min, --autoscale-max or --no-autoscale"
        )
    if spec.mode.is_counted:
        return ""
    mode = f"it is in mode '{spec.mode.value}'"
    return f"cannot scale {spec.name}: {mode} and runs one task on each eligible node"


def manual_run_error(spec: ServiceSpec) -> str:
    """Describe why a job cannot be run on request, or return "" if it can."""
    if spec.schedule is None or spec.schedule.manual is not False:
        return ""
    return (
        f"job {spec.name!r} cannot be run manually, because its triggers have 'manual: false'; "
        "remove that key, and deploy again"
    )


def check_mode(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service has settings that its mode does not allow."""
    if not spec.mode.is_counted and spec.replicas != 1:
        raise invalid_field(f"{field}.replicas", NO_REPLICAS)
    if spec.max_concurrent is not None and spec.mode is not ServiceMode.REPLICATED_JOB:
        raise invalid_field(f"{field}.max_concurrent", NO_JOB)
    has_steps = any(not step.is_per_replica for step in spec.task.run.pre_start)
    if spec.time_limit_ns is not None and not (spec.mode.is_job or has_steps):
        raise invalid_field(f"{field}.time_limit_ns", NO_JOB)
    if spec.schedule is not None and not spec.mode.is_job:
        raise invalid_field(f"{field}.schedule", NO_JOB)
    if spec.is_scheduled and spec.schedule is not None and spec.schedule.manual:
        raise invalid_field(f"{field}.schedule.manual", "cannot be true if there is a schedule")
    if spec.schedule is not None and not spec.schedule.cron and spec.schedule.manual is None:
        raise invalid_field(f"{field}.schedule.cron", "a schedule must have five fields, not 0")
    is_overlapping = spec.schedule is not None and spec.schedule.overlap is Overlap.ALLOW
    if is_overlapping and spec.task.is_exclusive:
        raise invalid_field(f"{field}.schedule.overlap", ONE_RUN_AT_A_TIME)
    for name in ("update", "rollback") if spec.mode.is_job else ():
        if getattr(spec, name) != UpdatePolicy():
            raise invalid_field(f"{field}.{name}", NO_UPDATES)
