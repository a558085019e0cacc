"""Determines which service changes require a rollout, and derives their pre-start steps.

A step is a `pre_start` hook that runs once per rollout rather than per replica. It becomes a job in
the stack, and the service depends on it. The job is named after the service and the step's number,
such as "shop_web-pre-start-1". These jobs are derived from the service and do not appear in stack
files.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator

from skep.domain.base import SECOND_NS, encode, lookup, pairs, replace
from skep.domain.fencing import without_default_fencing
from skep.domain.options.templates import map_strings
from skep.domain.revisions import by_name, with_services
from skep.domain.rows.objects import Task
from skep.domain.secret_variables import bind_secrets
from skep.domain.shipping import is_shipped
from skep.domain.spec.hooks import Hook
from skep.domain.spec.imagename import is_same_reference
from skep.domain.spec.modes import with_replicas_of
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
from skep.domain.spec.storage import FileReference, content_of
from skep.domain.storage import has_writable_storage

# Longer than a leader election, which must not interrupt a migration.
STOP_AFTER_DISCONNECT_NS = 30 * SECOND_NS
RELEASE = "SKEP_RELEASE"
"""An environment variable that changes a step's spec for each rollout."""
_DIGITS = 12
_STEP_INFIX = "-pre-start-"


def release_identity(spec: ServiceSpec) -> tuple[TaskSpec, tuple[Port, ...], bool]:
    """Return the spec fields that trigger task replacement when they change.

    Changes to constraints, affinity, the restart and stop policies, and aliases do not replace
    tasks. Changes to preferences, networks and host ports do. So does adding the first published
    port or route, because it attaches tasks to the ingress network.
    """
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
            safe_to_stop=None,
            configs=_sorted_files(spec.task.run.configs),
            secrets=_sorted_files(spec.task.run.secrets),
        ),
    )
    # A task does not depend on the address families that its node listens on.
    host_ports = (replace(p, host_ip=p.single_ip) for p in spec.ports if p.mode is PortMode.HOST)
    return task, tuple(dict.fromkeys(host_ports)), is_on_ingress(spec)


def with_preserved_fields(
    new: ServiceSpec, old: ServiceSpec, preserve_replicas: Collection[str] = ()
) -> ServiceSpec:
    """Return the new spec with the fields that carry over from the old one.

    The higher forced update counter is kept, because lowering it would replace all tasks again. The
    number of replicas is kept if the service is autoscaled or in `StackSpec.preserve_replicas`.
    """
    count = max(new.task.force_update, old.task.force_update)
    new = replace(new, task=replace(new.task, force_update=count))
    is_kept = (new.autoscale is not None or new.name in preserve_replicas) and new.mode is old.mode
    return with_replicas_of(new, old) if is_kept else new


def is_same_version(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs run the same tasks. A forced restart is not a new version."""
    restarted = replace(old, task=replace(old.task, force_update=new.task.force_update))
    return release_identity(restarted) == release_identity(new)


def is_file_edit(old: ServiceSpec, new: ServiceSpec, tasks: Iterable[Task]) -> bool:
    """Return whether only shipped files differ, and the service has no other writable storage.

    Such a release may be rolled back like that of a service without storage, because a rollback
    leaves the files alone that the application has changed.
    """

    def strip(spec: ServiceSpec, *, keeps_mounts: bool) -> ServiceSpec:
        mounts = tuple(
            replace(mount, project=None) if is_shipped(mount) else mount
            for mount in spec.task.run.mounts
            if keeps_mounts or not (is_shipped(mount) and content_of((mount,)))
        )
        return replace(spec, task=replace(spec.task, run=replace(spec.task.run, mounts=mounts)))

    if not any(map(is_shipped, new.task.run.mounts)):
        return False
    is_same = is_same_version(strip(old, keeps_mounts=True), strip(new, keeps_mounts=True))
    return is_same and not has_writable_storage(strip(new, keeps_mounts=False), tasks)


def _sorted_files(uses: Iterable[FileReference]) -> tuple[FileReference, ...]:
    """Sort file references, because their order in a stack file is not significant."""
    return tuple(sorted(uses, key=lambda use: (use.target, use.name, use.id, use.is_mounted)))


# Pre-start steps.


def step_jobs(spec: ServiceSpec) -> tuple[ServiceSpec, ...]:
    """Return the jobs that run a service's pre-start steps, in order."""
    steps = [step for step in spec.task.run.pre_start if not step.is_per_replica]
    spec = without_default_fencing(spec)
    release = _digest(spec) if steps else ""
    return tuple(_job(spec, step, number, release) for number, step in enumerate(steps, 1))


def step_parent(name: str) -> str:
    """Return the service that a job with this name would be a pre-start step of, or ""."""
    return name.rpartition(_STEP_INFIX)[0]


def with_steps(stack: StackSpec) -> StackSpec:
    """Return the stack with jobs added for its services' pre-start steps.

    A service's first step inherits the service's dependencies, each later step depends on the
    previous one, and the service depends on the last.
    """
    jobs, order = list(stack.services), list(stack.dependencies)
    for service in stack.services:
        edges = [edge for edge in stack.dependencies if edge.service == service.name]
        for job in (steps := step_jobs(service)):
            order += (replace(edge, service=job.name, is_restarted=False) for edge in edges)
            edges = [Dependency(service=service.name, on=job.name, condition=Condition.COMPLETED)]
        jobs += steps
        order += edges if steps else ()
    order.sort(key=lambda dependency: (dependency.service, dependency.on))
    return replace(stack, services=tuple(jobs), dependencies=tuple(order))


def without_steps(stack: StackSpec) -> StackSpec:
    """Return the stack without its pre-start step jobs. This is the inverse of `with_steps`."""
    names = {job.name for service in stack.services for job in step_jobs(service)}
    return with_services(stack, (spec for spec in stack.services if spec.name not in names))


def with_releases_of(new: StackSpec, old: StackSpec) -> StackSpec:
    """Return the new stack with the old `RELEASE` in the steps of services that did not change.

    Clients compute that variable before the manager resolves relative mounts, so it can differ
    between two versions of Skep even though the service stays the same.
    """
    before, specs = by_name(old.services), by_name(new.services)
    for spec in (spec for spec in new.services if spec.task.run.pre_start and spec.name in before):
        if release_identity(spec) != release_identity(before[spec.name]):
            continue
        for name in by_name(step_jobs(spec)).keys() & before.keys() & specs.keys():
            job, release = specs[name], lookup(before[name].task.run.env, RELEASE)
            if release is not None:
                run = replace(job.task.run, env=pairs({**dict(job.task.run.env), RELEASE: release}))
                specs[name] = replace(job, task=replace(job.task, run=run))
    return replace(new, services=tuple(specs.values()))


def needs_steps(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether a spec change requires the service's pre-start steps to run.

    A restart with no other changes does not run them.
    """
    return bool(step_jobs(new)) and not is_same_version(old, new)


def list_image_jobs(specs: Iterable[ServiceSpec], service: ServiceSpec) -> list[str]:
    """Return the jobs and steps that run a long-running service's image, and are updated with it.

    The steps of other services follow those services.
    """
    jobs = (spec for spec in specs if spec.mode.is_job and not service.mode.is_job)
    return [
        job.name
        for job in jobs
        if step_parent(job.name) in ("", service.name)
        and is_same_reference(job.task.run.image, service.task.run.image)
    ]


def with_release(stack: StackSpec, current: Iterable[ServiceSpec], *new: ServiceSpec) -> StackSpec:
    """Return the stack with some services and their pre-start step jobs updated to `new`.

    All other services stay as they are in `current`, even if they were changed or removed since the
    stack was deployed.
    """
    specs = {item.name: item for item in current}
    scaled = {spec.name for spec in new if specs.get(spec.name, spec).replicas != spec.replicas}
    specs |= {item.name: item for spec in new for item in (spec, *step_jobs(spec))}
    kept = tuple(name for name in stack.preserve_replicas if name not in scaled)
    omitted = {*stack.omitted, *specs} - {spec.name for spec in stack.services}
    stack = replace(stack, preserve_replicas=kept, omitted=tuple(sorted(omitted)))
    return with_services(stack, (specs[item.name] for item in stack.services if item.name in specs))


def step_run(service_run: RunSpec, step: Hook) -> RunSpec:
    """Return the run spec of a pre-start step, based on the service's settings.

    As with `docker run`, the image's entrypoint applies.
    """
    if step.image not in ("", service_run.image):
        # These settings are specific to the service's image.
        service_run = replace(
            service_run, user="", working_dir="", image_digest="", image_platforms=()
        )
    is_privileged = step.is_privileged or service_run.container.is_privileged
    return replace(
        service_run,
        image=step.image or service_run.image,
        command=(),
        args=step.command,
        user=step.user or service_run.user,
        working_dir=step.working_dir or service_run.working_dir,
        env=pairs({**dict(service_run.env), **dict(step.env)}),
        container=replace(service_run.container, is_privileged=is_privileged),
    )


def _job(spec: ServiceSpec, step: Hook, number: int, release: str) -> ServiceSpec:
    """Return the job for one step, with the service's image, environment, networks and mounts."""
    from skep.domain.devices import without_reservations

    task, run = spec.task, step_run(_first_replica_run(spec), step)
    run = replace(
        run,
        env=pairs({**dict(run.env), RELEASE: release}),
        health=HealthCheck(test=("NONE",)) if task.engine == DOCKER else None,
        ready=None,
        leader=None,
        safe_to_stop=None,
        pre_start=(),
        post_start=(),
        pre_stop=(),
        # The service's old tasks hold its devices until the step has completed.
        container=without_reservations(run.container),
    )
    return ServiceSpec(
        name=f"{spec.name}{_STEP_INFIX}{number}",
        task=replace(
            task,
            run=bind_secrets(run),
            restart=RestartPolicy(condition=RestartCondition.NONE),
            # The scheduler applies the service's affinity rules to its steps.
            placement=replace(task.placement, max_replicas_per_node=None, affinity=()),
            networks=tuple(replace(use, aliases=(), address="") for use in task.networks),
            force_update=0,
            stop_after_disconnect_ns=task.stop_after_disconnect_ns or STOP_AFTER_DISCONNECT_NS,
        ),
        mode=ServiceMode.REPLICATED_JOB,
        time_limit_ns=spec.time_limit_ns,
    )


def _first_replica_run(spec: ServiceSpec) -> RunSpec:
    """Return the first replica's run spec. Volume names may depend on the slot."""

    def substitute(text: str, _: str) -> str:
        return text.replace("{{.Task.Slot}}", "1").replace("{{.Service.Name}}", spec.name)

    return map_strings(spec.task.run, substitute)


def _digest(spec: ServiceSpec) -> str:
    """Return a short digest that changes whenever the spec requires a rollout."""
    task, ports, is_reachable = release_identity(spec)
    # The location of the project directory depends on the machine that deploys.
    mounts = (replace(mount, source="") if mount.project else mount for mount in task.run.mounts)
    task = replace(task, run=replace(task.run, mounts=tuple(mounts)))
    parts: Iterator[bytes] = map(encode, (task, *ports))
    return hashlib.sha256(b"".join(parts) + bytes([is_reachable])).hexdigest()[:_DIGITS]
