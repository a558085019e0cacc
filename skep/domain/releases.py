"""Releases of a service: what makes a new one, and the steps that run once before it.

Those steps, the `pre_start` of a service that isn't for each replica, are jobs of its stack, on
which the service depends. Each has the service's name and its number: "shop_web-pre-start-1". They
follow from the service: stack files don't have them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator

from skep.domain.base import SECOND_NS, encode, pairs, replace
from skep.domain.fencing import without_default_fencing
from skep.domain.options.templates import with_texts
from skep.domain.spec.hooks import Hook
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import (
    DOCKER,
    HealthCheck,
    NetworkUse,
    Placement,
    Port,
    PortMode,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.domain.spec.stopping import stop_policy, with_stop_policy
from skep.domain.spec.storage import FileReference

# More than a change of leader takes, which must not end a migration half-way.
STOP_AFTER_DISCONNECT_NS = 30 * SECOND_NS
RELEASE = "SKEP_RELEASE"
"""The variable by which a step is another one for each release."""
_DIGITS = 12


def identity(spec: ServiceSpec) -> tuple[TaskSpec, tuple[Port, ...], bool]:
    """The part of a spec that makes running tasks outdated when it changes. Allowed nodes,
    restarts, stopping and aliases don't need new tasks; preferences, networks and host ports do. So
    does the first published port or route, since it puts tasks on the ingress network."""
    placement = Placement(
        preferences=spec.task.placement.preferences, platforms=spec.task.placement.platforms
    )
    networks = tuple(sorted({use.network for use in spec.task.networks}))
    task = replace(
        spec.task,
        placement=placement,
        restart=RestartPolicy(),
        networks=tuple(NetworkUse(network=name) for name in networks),
        run=replace(
            with_stop_policy(spec.task.run, stop_policy(RunSpec())),
            configs=_in_order(spec.task.run.configs),
            secrets=_in_order(spec.task.run.secrets),
        ),
    )
    host_ports = tuple(port for port in spec.ports if port.mode is PortMode.HOST)
    return task, host_ports, is_on_ingress(spec)


def with_kept(
    new: ServiceSpec, old: ServiceSpec, replicas_kept: Collection[str] = ()
) -> ServiceSpec:
    """The new spec of a service with what it keeps of the old one: the higher count of forced
    updates, since a lower one would replace all tasks once more, and the number of replicas if the
    service is named in `replicas_kept` (see `StackSpec`)."""
    count = max(new.task.force_update, old.task.force_update)
    new = replace(new, task=replace(new.task, force_update=count))
    is_kept = new.name in replicas_kept and new.mode is old.mode
    return replace(new, replicas=old.replicas) if is_kept else new


def _in_order(uses: Iterable[FileReference]) -> tuple[FileReference, ...]:
    """Files in a fixed order: a stack file may name them in any."""
    return tuple(sorted(uses, key=lambda use: (use.target, use.name, use.id)))


# --------------------------------------------------------------------------------------- steps


def step_jobs(spec: ServiceSpec) -> tuple[ServiceSpec, ...]:
    """The jobs that run a service's steps for a whole release, in their order."""
    steps = [step for step in spec.task.run.pre_start if not step.is_per_replica]
    spec = without_default_fencing(spec)
    release = _digest(spec) if steps else ""
    return tuple(_job(spec, step, number, release) for number, step in enumerate(steps, 1))


def with_steps(stack: StackSpec) -> StackSpec:
    """The stack with the jobs of its services' steps. The first one of a service waits for what the
    service waits for, each other one for the one before, and the service for the last."""
    jobs, order = list(stack.services), list(stack.dependencies)
    for service in stack.services:
        waits_for = [each for each in stack.dependencies if each.service == service.name]
        last: list[Dependency] = []
        for job in step_jobs(service):
            jobs.append(job)
            order += (replace(each, service=job.name, is_restarted=False) for each in waits_for)
            last = [Dependency(service=service.name, on=job.name, condition=Condition.COMPLETED)]
            waits_for = last
        order += last
    order.sort(key=lambda each: (each.service, each.on))
    return replace(stack, services=tuple(jobs), dependencies=tuple(order))


def without_steps(stack: StackSpec) -> StackSpec:
    """The stack as its author knows it: `with_steps` undone."""
    names = {job.name for service in stack.services for job in step_jobs(service)}
    if not names:
        return stack
    return replace(
        stack,
        services=tuple(each for each in stack.services if each.name not in names),
        dependencies=tuple(
            each for each in stack.dependencies if not names.intersection((each.service, each.on))
        ),
    )


def needs_steps(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether a change of a service is a release before which steps run. A restart is none."""
    return bool(step_jobs(new)) and identity(with_kept(old, new)) != identity(new)


def with_release(stack: StackSpec, present: Iterable[ServiceSpec], new: ServiceSpec) -> StackSpec:
    """The stack with a `new` release of one service and its steps. All others stay as they are at
    `present`, also where they were changed or removed since the stack was deployed."""
    specs = {each.name: each for each in present}
    is_scaled = new.name in specs and specs[new.name].replicas != new.replicas
    specs |= {each.name: each for each in (new, *step_jobs(new))}
    kept = (
        name
        for name in stack.replicas_kept
        if name in specs and (name != new.name or not is_scaled)
    )
    order = (each for each in stack.dependencies if {each.service, each.on} <= specs.keys())
    services = (specs[each.name] for each in stack.services if each.name in specs)
    omitted = {*stack.omitted, *specs} - {spec.name for spec in stack.services}
    return replace(
        stack,
        services=tuple(services),
        dependencies=tuple(order),
        replicas_kept=tuple(kept),
        omitted=tuple(sorted(omitted)),
    )


def step_run(own: RunSpec, step: Hook) -> RunSpec:
    """The program of a step before the start of a service, which has the service's `own` settings.
    As with `docker run`, the image's entrypoint counts."""
    if step.image not in ("", own.image):
        # The service's are those of its own image.
        own = replace(own, user="", working_dir="", image_digest="")
    is_privileged = step.is_privileged or own.container.is_privileged
    return replace(
        own,
        image=step.image or own.image,
        command=(),
        args=step.command,
        user=step.user or own.user,
        working_dir=step.working_dir or own.working_dir,
        env=pairs({**dict(own.env), **dict(step.env)}),
        container=replace(own.container, is_privileged=is_privileged),
    )


def _job(of: ServiceSpec, step: Hook, number: int, release: str) -> ServiceSpec:
    """One step as a job with the service's image, environment, networks and mounts."""
    task, run = of.task, step_run(_of_first_replica(of), step)
    run = replace(
        run,
        env=pairs({**dict(run.env), RELEASE: release}),
        health=HealthCheck(test=("NONE",)) if task.engine == DOCKER else None,
        pre_start=(),
        post_start=(),
        pre_stop=(),
    )
    return ServiceSpec(
        name=f"{of.name}-pre-start-{number}",
        task=replace(
            task,
            run=run,
            restart=RestartPolicy(condition=RestartCondition.NONE),
            placement=replace(task.placement, max_replicas_per_node=None),
            networks=tuple(replace(use, aliases=()) for use in task.networks),
            force_update=0,
            stop_after_disconnect_ns=task.stop_after_disconnect_ns or STOP_AFTER_DISCONNECT_NS,
        ),
        mode=ServiceMode.REPLICATED_JOB,
    )


def _of_first_replica(of: ServiceSpec) -> RunSpec:
    """The program of the service's first replica, whose volumes may be named by its slot."""
    known = (("{{.Task.Slot}}", "1"), ("{{.Service.Name}}", of.name))

    def expanded(text: str, _: str) -> str:
        for template, value in known:
            text = text.replace(template, value)
        return text

    return with_texts(of.task.run, expanded)


def _digest(spec: ServiceSpec) -> str:
    """A text that is another one for each release."""
    task, ports, is_reachable = identity(spec)
    parts: Iterator[bytes] = map(encode, (task, *ports))
    return hashlib.sha256(b"".join(parts) + bytes([is_reachable])).hexdigest()[:_DIGITS]
