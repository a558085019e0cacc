"""Random service specs and update policies, and good and bad releases.

A release is identified by an environment variable. A bad release fails on every machine,
independently of injected faults.
"""

from __future__ import annotations

import enum
from random import Random
from typing import Any

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    Placement,
    Port,
    PortMode,
    Resources,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)

REPLICAS_LIMIT = 5
MILLI_CPU_NANO = 1_000_000
# More CPU than any machine has.
HUGE_CPU_NANO = 1_000_000_000_000
VARIABLE = "RELEASE"
ROLLED_BACK = (
    UpdateState.ROLLBACK_STARTED,
    UpdateState.ROLLBACK_PAUSED,
    UpdateState.ROLLBACK_COMPLETED,
)
# Range of seconds after which a task of a late-failing release fails.
LATE_S = (1.0, 4.0)

_HOOK = (Hook(command=("hook",)),)
_HOOKS: tuple[dict[str, Any], ...] = (
    {"post_start": _HOOK},
    {"pre_stop": _HOOK},
    {"pre_start": (Hook(command=("hook",), is_per_replica=True),), "pre_stop": _HOOK},
)


class Bad(enum.Enum):
    """The failure mode of a bad release."""

    CRASH = "bad-crash"  # Tasks crash immediately.
    LATE = "bad-late"  # Tasks crash after a delay.
    SICK = "bad-sick"  # Tasks become unhealthy, if they have a health check.
    IMAGE = "bad-image"  # Tasks cannot be prepared.
    START = "bad-start"  # Tasks cannot be started.
    PLACE = "bad-place"  # Tasks do not fit on any machine.
    STOP = "bad-stop"  # Tasks ignore their stop signal, but otherwise work.


BAD_MANIFEST = "sha256:" + "bad0" * 16
"""The tasks of an image with this manifest crash immediately."""


def failure_mode(spec: ServiceSpec) -> Bad | None:
    """Return the failure mode of a spec's release, or None for a good release."""
    if any(digest == BAD_MANIFEST for _, digest in spec.task.run.image_platforms):
        return Bad.CRASH
    name = dict(spec.task.run.env).get(VARIABLE, "")
    return next((bad for bad in Bad if name.startswith(bad.value)), None)


def is_doomed(spec: ServiceSpec) -> bool:
    """Return whether the spec's tasks can never stay running."""
    bad = failure_mode(spec)
    if bad is Bad.SICK:
        return spec.task.run.health is not None
    return bad not in (None, Bad.STOP)


def with_release(spec: ServiceSpec, name: str, bad: Bad | None = None) -> ServiceSpec:
    """Return the spec with a different release."""
    run = replace(spec.task.run, env=pairs({VARIABLE: f"{bad.value}-{name}" if bad else name}))
    cpu_nano = spec.task.reservations.cpu_nano
    if bad is Bad.PLACE:
        cpu_nano = HUGE_CPU_NANO
    elif cpu_nano == HUGE_CPU_NANO:
        cpu_nano = None
    return replace(
        spec, task=replace(spec.task, run=run, reservations=Resources(cpu_nano=cpu_nano))
    )


def draw_spec(rng: Random, name: str, port: int) -> ServiceSpec:
    """Return a random spec with a good release. `port` must be unused by other services."""
    health = None
    if rng.random() < 0.4:
        health = HealthCheck(
            test=("CMD", "true"), interval_ns=2 * SECOND_NS, timeout_ns=SECOND_NS, retries=2
        )
    ports: tuple[Port, ...] = ()
    if rng.random() < 0.6:
        mode = PortMode.HOST if rng.random() < 0.2 else PortMode.INGRESS
        ports = (Port(target=80, published=rng.choice((None, port)), mode=mode),)
    run = RunSpec(command=(name,), health=health, stop_grace_ns=2 * SECOND_NS)
    task = TaskSpec(
        run=run,
        reservations=Resources(cpu_nano=rng.choice((None, 50 * MILLI_CPU_NANO))),
        restart=draw_restart(rng),
    )
    return ServiceSpec(
        name=name,
        task=task,
        ports=ports,
        replicas=rng.randint(1, REPLICAS_LIMIT),
        update=draw_policy(rng),
        rollback=draw_policy(rng),
    )


def with_hooks(spec: ServiceSpec, number: int) -> ServiceSpec:
    """Return the spec with one of the predefined sets of hooks."""
    run = replace(spec.task.run, **_HOOKS[number % len(_HOOKS)])
    return replace(spec, task=replace(spec.task, run=run))


def draw_restart(rng: Random) -> RestartPolicy:
    """Return a restart policy with a random delay."""
    return RestartPolicy(delay_ns=rng.choice((0, SECOND_NS)))


def draw_placement(rng: Random, spec: ServiceSpec, workers: list[str]) -> Placement:
    """Return a random placement that can be satisfied once all workers are up."""
    constraints: tuple[str, ...] = ()
    # A host port requires one machine per task.
    if not has_host_port(spec) and rng.random() < 0.5:
        constraints = (f"node.hostname != {rng.choice(workers)}",)
    return Placement(constraints=constraints, max_replicas_per_node=rng.choice((None, 2, 3)))


def draw_policy(rng: Random) -> UpdatePolicy:
    """Return a random update policy with durations short enough to elapse during a run."""
    return UpdatePolicy(
        parallelism=rng.choice((0, 1, 1, 2, 3)),
        delay_ns=rng.choice((0, 0, SECOND_NS // 2, 2 * SECOND_NS)),
        monitor_ns=rng.choice((0, 1, 3, 5)) * SECOND_NS,
        max_failure_ratio=rng.choice((0.0, 0.0, 0.3, 0.5)),
        failure_action=rng.choice(tuple(FailureAction)),
        order=rng.choice(tuple(UpdateOrder)),
        healthy_deadline_ns=rng.choice((8, 12)) * SECOND_NS,
    )


def has_host_port(spec: ServiceSpec) -> bool:
    """Return whether the spec publishes a port in host mode."""
    return any(port.mode is PortMode.HOST for port in spec.ports)


def is_as_acknowledged(
    service: Service, spec: ServiceSpec, revisions: tuple[Revision, ...]
) -> bool:
    """Return whether a service has the last acknowledged spec.

    The previous spec is also accepted if exactly that revision was rolled back automatically.
    """
    if service.spec == spec:
        return True
    status = service.update
    is_automatic = service.previous_revision is None
    if status is None or status.state not in ROLLED_BACK or not is_automatic:
        return False
    abandoned = next((row for row in revisions if row.number == status.revision), None)
    base = next((row for row in revisions if row.number == status.base_revision), None)
    return (
        service.revision == status.rollback_revision
        and abandoned is not None
        and abandoned.spec == spec
        and base is not None
        and replace(base.spec, replicas=service.spec.replicas) == service.spec
    )
