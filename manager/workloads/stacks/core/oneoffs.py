"""Starts and lists one-off runs. See `skep.domain.rows.oneoffs` for how they are stored."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping

from skep.domain.base import Pairs, ServiceId, TaskId, pairs, replace
from skep.domain.checks.secret_variables import MISPLACED
from skep.domain.groups import owner_of
from skep.domain.ingress import INGRESS_LABELS
from skep.domain.messages.oneoffs import (
    ListOneOffsRequest,
    ListOneOffsResponse,
    OneOffSpec,
    OneOffView,
    StartOneOffRequest,
)
from skep.domain.options.templates import check_templates, list_secret_keys
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Revision, Service, Task, Volume, revision_id
from skep.domain.rows.oneoffs import OneOff, Origin
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState
from skep.domain.secret_variables import REFERENCE, bind_secrets, find_by_name
from skep.domain.spec.jobs import JobStatus, Overlap
from skep.domain.spec.service import (
    DOCKER,
    EndpointMode,
    HealthCheck,
    NetworkUse,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
)
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import FileReference, Mount, MountKind
from skep.domain.storage import has_writable_storage, normalize_path, writable_storage_of
from skep.errors import CallError, Code, invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import author_of, caller_principal
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.oneoffs import runs_of
from skep.manager.orchestration.services.principals import revision_principal
from skep.manager.orchestration.services.revisions import latest_revision, stack_name
from skep.manager.orchestration.services.runs import check_manual_run
from skep.manager.orchestration.volumes.anonymous import volumes_of_service, volumes_of_slot
from skep.manager.orchestration.volumes.writers import find_excluding_runs, previous_writers
from skep.manager.workloads.resources.core.checks import check_name_free, mark_removed
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core.releases.watch import record_run

# Finished runs retained per service. Each keeps its container and logs on a node.
HISTORY_LIMIT = 10
# A run's name is a DNS label, like any other service name.
_NAME_LIMIT = 63
_SUFFIX_DIGITS = 8


def start_one_off(
    tx: Transaction, request: StartOneOffRequest, new_id: Callable[[], str]
) -> OneOffView:
    """Create a run of a service, and its only task.

    Raises:
        Rejected: The request is invalid.
        CallError: The service does not exist or is being removed, it is a job that forbids manual
            runs, or its default command must not run now.
    """
    check_manual_run(_find_parent(tx, request.ref))
    return create_run(tx, request, new_id, is_recorded=True)


def create_run(
    tx: Transaction,
    request: StartOneOffRequest,
    new_id: Callable[[], str],
    *,
    is_recorded: bool = False,
) -> OneOffView:
    """Create a run, as `start_one_off` does.

    If `is_recorded` is set, the run joins the service's history and counts as a possible migration.
    It also joins the namespaces of the service's owners. Other callers must isolate their runs.
    """
    return _create(tx, request, _find_parent(tx, request.ref), new_id, is_recorded=is_recorded)


def start_from_trial(
    tx: Transaction, trial: Transaction, request: StartOneOffRequest, new_id: Callable[[], str]
) -> OneOffView:
    """Create a run of a service as a deploy in `trial` has written it. `tx` need not have it.

    Raises the errors of `start_one_off`.
    """
    parent = _find_parent(trial, request.ref)
    check_manual_run(parent)
    return _create(tx, request, parent, new_id, is_recorded=True, trial=trial)


def _create(  # noqa: PLR0913 - two are options
    tx: Transaction,
    request: StartOneOffRequest,
    parent: Service,
    new_id: Callable[[], str],
    *,
    is_recorded: bool,
    trial: Transaction | None = None,
) -> OneOffView:
    _check_request(request)
    run_id = ServiceId(new_id())
    suffix = f"-run-{run_id[-_SUFFIX_DIGITS:]}"
    name = parent.name[: _NAME_LIMIT - len(suffix)] + suffix
    check_name_free(tx, Service, name, "spec")
    origin = Origin(service_id=parent.id, service_name=parent.name, is_attached=request.attach)
    task = replace(
        _build_task(tx, parent, TaskId(new_id())),
        service_id=run_id,
        service_name=name,
        origin=origin,
        desired_state=DesiredState.READY if request.attach else DesiredState.RUNNING,
    )
    if is_recorded and owner_of(parent.spec):
        task = _bind(tx, parent, task)
    retained = volumes_of_slot(
        parent, parent.spec, task.slot, volumes_of_service(tx, parent, tx.all(Volume))
    )
    is_default = not (request.spec.command or request.spec.entrypoint)
    excludes_service = is_default and _is_single_writer(parent.spec, retained)
    if trial is not None and _is_serial_job_run(parent.spec, request.spec):
        excludes_service = True
        _check_no_job_run(tx, parent)
    if excludes_service:
        _check_no_writer(tx, parent)
    run = _build_run(parent.spec, request.spec, retained)
    service = Service(
        id=run_id,
        name=name,
        spec=_build_spec(parent.spec, name, run, stack_name(tx, parent)),
        job=JobStatus(),
        one_off=OneOff(
            origin=origin,
            author=author_of(tx),
            excludes_service=excludes_service,
            added_targets=() if trial is None else list_added_targets(request, parent.spec),
            borrowed_targets=_list_borrowed_targets(tx, parent),
        ),
    )
    if is_recorded:
        _trim_history(tx, parent)
        record_run(tx, parent)
    tx.create(service)
    tx.create(_build_revision(trial or tx, service, parent))
    tx.create(task)
    return OneOffView(service=service, task=task)


def list_added_targets(request: StartOneOffRequest, spec: ServiceSpec) -> tuple[str, ...]:
    """Return the normalized targets of the mounts in `spec` that only the run has."""
    added = set(map(normalize_path, request.spec.added_targets))
    return tuple(sorted(added & {normalize_path(mount.target) for mount in spec.task.run.mounts}))


def _list_borrowed_targets(view: View, parent: Service) -> tuple[str, ...]:
    """Return the targets of a definition's storage that the deployed service does not write to."""
    deployed = view.get(Service, parent.id)
    owned = () if deployed is None else writable_storage_of(deployed.spec)
    named = (storage for storage in writable_storage_of(parent.spec) if storage.name)
    return tuple(sorted({s.mount.target for s in named if not any(map(s.overlaps, owned))}))


def get_one_off(view: View, ref: str) -> OneOffView:
    """Return a run. Raises CallError if it does not exist."""
    try:
        run = _view_of(view, find(view, Service, ref))
    except CallError as error:
        if error.code is not Code.NOT_FOUND:
            raise
        run = None
    if run is None:
        raise CallError(Code.NOT_FOUND, f"run {ref[:80]!r} not found; it may have been removed")
    return run


def list_one_offs(view: View, request: ListOneOffsRequest) -> ListOneOffsResponse:
    """Return all runs, or the runs of one service. Raises CallError for an unknown service."""
    if request.service:
        services = runs_of(view, find(view, Service, request.service))
    else:
        services = [row for row in view.all(Service) if row.one_off and not row.is_removing]
    services.sort(key=lambda row: (row.created_at_ns, row.name))
    return ListOneOffsResponse(runs=tuple(filter(None, (_view_of(view, row) for row in services))))


def _view_of(view: View, service: Service) -> OneOffView | None:
    task = next(iter(view.tasks_of_service(service.id)), None)
    if service.one_off is None or task is None:
        return None
    return OneOffView(service=service, task=task)


def _check_request(request: StartOneOffRequest) -> None:
    spec = request.spec
    if (spec.is_tty or spec.has_input) and not request.attach:
        raise invalid_field("spec.has_input", "a detached run cannot have stdin or a terminal")
    if spec.entrypoint == ("",) and not spec.command:
        raise invalid_field("spec.command", "a command is required if the entrypoint is removed")
    if spec.working_dir and not spec.working_dir.startswith("/"):
        raise invalid_field("spec.working_dir", "must be an absolute path")
    if any(not name or "=" in name for name, _ in spec.env):
        raise invalid_field("spec.env", "a variable name must not be empty or contain '='")
    env = (part for pair in spec.env for part in pair)
    texts = (*spec.command, *spec.entrypoint, *env, spec.user, spec.working_dir)
    if any("\0" in text for text in texts):
        raise invalid_field("spec", "must not contain a NUL byte")
    if any(map(REFERENCE.search, (*spec.command, *spec.entrypoint, spec.user, spec.working_dir))):
        raise invalid_field("spec.command", MISPLACED)
    # This reports a malformed reference, which would otherwise be passed on as text.
    references = tuple(item for item in spec.env if REFERENCE.search(item[1]))
    check_templates(RunSpec(env=references), "spec")


def _find_parent(view: View, ref: str) -> Service:
    parent = find(view, Service, ref)
    if parent.one_off is not None:
        origin = parent.one_off.origin.service_name
        raise failed_precondition(f"{parent.name!r} is a run; specify its service, {origin}")
    stack = view.get(Stack, parent.stack_id or "")
    if parent.is_removing or (stack is not None and stack.is_removing):
        raise failed_precondition(f"service {parent.name!r} is being removed")
    return parent


def _build_task(view: View, parent: Service, task_id: TaskId) -> Task:
    """Build a task in the service's first slot, so that it gets the storage of that slot."""

    def rank(task: Task) -> tuple[bool, int]:
        node = view.get(Node, task.node_id or "")
        return node is None or node.state is NodeState.DOWN, task.slot

    tasks = view.tasks_of_service(parent.id)
    first = min(
        (t for t in tasks if t.desired_state is not DesiredState.REMOVE), key=rank, default=None
    )
    default_slot = 1 if parent.spec.mode is ServiceMode.REPLICATED else 0
    return Task(
        id=task_id,
        service_id=parent.id,
        service_name=parent.name,
        revision=1,
        slot=default_slot if first is None else first.slot,
        pinned_node_id=None if first is None else first.pinned_node_id,
        run=1,
    )


def _bind(view: View, parent: Service, task: Task) -> Task:
    """Return a run's task in an instance of the service's group, preferably in the same slot.

    Raises:
        CallError: The owner has no healthy task.
    """
    name = owner_of(parent.spec)
    owner = view.named(Service, name)
    tasks = view.tasks_of_service(owner.id) if owner and owner.stack_id == parent.stack_id else ()
    for other in sorted(tasks, key=lambda t: (t.slot != task.slot, t.slot, -t.created_at_ns)):
        node = view.get(Node, other.node_id or "")
        if other.is_wanted and other.status.is_available and node and node.is_responsive:
            bound = replace(task, owner_task_ids=(other.id,))
            return replace(bound, slot=other.slot, pinned_node_id=other.pinned_node_id)
    raise failed_precondition(
        f"a run of {parent.name!r} needs the namespaces of {name}, but no task there is healthy; "
        f"for the reason, run: skep why service/{name}"
    )


def _is_single_writer(spec: ServiceSpec, retained: Mapping[str, Volume]) -> bool:
    has_storage = bool(retained) or has_writable_storage(spec)
    return spec.task.is_exclusive or (
        has_storage and spec.update.order is not UpdateOrder.START_FIRST
    )


def _is_serial_job_run(job: ServiceSpec, changes: OneOffSpec) -> bool:
    """Return whether a run stands in for a run of a job that does not allow concurrent runs."""
    is_serial = job.mode.is_job and not (job.schedule and job.schedule.overlap is Overlap.ALLOW)
    # Clients set TERM for a terminal.
    env = [name for name, _ in changes.env if name != "TERM"]
    overrides = changes.command, changes.entrypoint, env, changes.user, changes.working_dir
    return is_serial and not any(overrides)


def _check_no_job_run(view: View, job: Service) -> None:
    """Reject a run while another run of its job is in progress."""
    stored = view.get(Service, job.id)
    runs = (run for run in runs_of(view, job) if run.one_off and run.one_off.excludes_service)
    tasks = (task for run in runs for task in view.tasks_of_service(run.id))
    if (stored and stored.job and stored.job.active) or not all(t.is_terminal for t in tasks):
        raise failed_precondition(
            f"job {job.name!r} is running, and does not allow concurrent runs; try again once it "
            "has finished (see 'skep runs')"
        )


def _check_no_writer(view: View, parent: Service) -> None:
    """Reject the default command of a single-writer service while another instance may be running.

    A task with the desired state READY has not started, and will wait for the run.
    """
    remedy = "specify a command, or stop"
    danger = "so its default command would be a second writer to the same data"
    for task in view.tasks_of_service(parent.id):
        may_run = task.desired_state is not DesiredState.READY and not task.is_canceled
        if may_run and not task.is_terminal:
            raise failed_precondition(
                f"service {parent.name!r} is running, {danger}; {remedy} the service first"
            )
    runs = find_excluding_runs(view, parent)
    run_tasks = (task for run in runs for task in view.tasks_of_service(run.id))
    for task in (*run_tasks, *previous_writers(view, parent)):
        if not task.is_terminal:
            raise failed_precondition(
                f"{task.service_name} is running with the storage of service {parent.name!r}, "
                f"{danger}; {remedy} {task.service_name} first"
            )


def _build_run(parent: ServiceSpec, changes: OneOffSpec, retained: Mapping[str, Volume]) -> RunSpec:
    """Return the service's run spec with the user's changes, and without health check or hooks."""
    run = parent.task.run
    if changes.entrypoint:
        run = replace(run, command=tuple(map(_escape, changes.entrypoint)), args=())
    if changes.command:
        run = replace(run, args=tuple(map(_escape, changes.command)))
    is_container = parent.task.engine == DOCKER
    if not is_container and run.command == ("",):
        run = replace(run, command=())
    env = {
        name: value if list_secret_keys(value) else _escape(value) for name, value in changes.env
    }
    streams = replace(run.container, is_tty=changes.is_tty, is_stdin_open=changes.has_input)
    run = replace(
        run,
        env=pairs({**dict(run.env), **env}),
        user=changes.user or run.user,
        working_dir=_escape(changes.working_dir) or run.working_dir,
        mounts=_with_retained_volumes(run.mounts, retained),
        container=streams if is_container else run.container,
        health=HealthCheck(test=("NONE",)) if is_container else None,
        ready=None,
        leader=None,
        safe_to_stop=None,
        pre_start=(),
        post_start=(),
        pre_stop=(),
    )
    return bind_secrets(run, functools.partial(_find_secret, parent))


def _find_secret(parent: ServiceSpec, key: str, variable: str) -> FileReference:
    """Return the mounted secret that a run's variable refers to. A run gets no other secrets."""
    use = find_by_name(parent.task.run, key)
    if not use.id:
        raise invalid_field(
            f"spec.env.{variable}",
            f"service {parent.name!r} has no secret {key!r}; a run can only use the secrets of "
            "its service",
        )
    return use


def _escape(text: str) -> str:
    """Return a template that expands to `text`."""
    return text.replace("{{", '{{"{{"}}')


def _with_retained_volumes(
    mounts: tuple[Mount, ...], retained: Mapping[str, Volume]
) -> tuple[Mount, ...]:
    """Return the mounts with the service's retained anonymous volumes mounted by name."""
    if not retained:
        return mounts
    by_target = {normalize_path(mount.target): mount for mount in mounts}
    for target, volume in retained.items():
        declared = by_target.get(target) or Mount(kind=MountKind.VOLUME, target=target)
        by_target[target] = replace(declared, source=volume.name)
    return tuple(by_target.values())


def _build_spec(parent: ServiceSpec, name: str, run: RunSpec, stack: str) -> ServiceSpec:
    """Return the spec of a run. It has no ports, routes, aliases or virtual IPs."""
    task = replace(
        parent.task,
        run=run,
        restart=RestartPolicy(condition=RestartCondition.NONE),
        # The scheduler applies the service's affinity rules to its runs.
        placement=replace(parent.task.placement, max_replicas_per_node=None, affinity=()),
        networks=tuple(
            NetworkUse(network=use.network, driver_options=use.driver_options)
            for use in parent.task.networks
        ),
    )
    return ServiceSpec(
        name=name,
        task=task,
        labels=_build_labels(parent.labels, stack),
        mode=ServiceMode.REPLICATED_JOB,
        replicas=0,
        endpoint_mode=EndpointMode.DNSRR,
    )


def _build_labels(labels: Pairs, stack: str) -> Pairs:
    """Return the labels that templates may refer to, and the stack that owns the run."""
    kept = {
        name: value
        for name, value in labels
        if not name.lower().startswith(("traefik.", INGRESS_LABELS)) and name != STACK_LABEL
    }
    return pairs(kept | ({STACK_LABEL: stack} if stack else {}))


def _build_revision(tx: Transaction, service: Service, parent: Service) -> Revision:
    """Return a run's revision. It has the least privileges of the spec and the command."""
    source = latest_revision(tx, parent.id, parent.task_revision)
    first = tx.get(Revision, revision_id(parent.id, parent.task_revision))
    return Revision(
        id=revision_id(service.id, 1),
        service_id=service.id,
        number=1,
        spec=service.spec,
        task_revision=1,
        note=f"run of {parent.name}",
        author=author_of(tx),
        principal=caller_principal(tx.caller)
        .limited_by(revision_principal(tx, source))
        .limited_by(revision_principal(tx, first or source)),
    )


def _trim_history(tx: Transaction, parent: Service) -> None:
    """Remove a service's oldest finished runs, leaving space for one more."""
    finished = [run for run in runs_of(tx, parent) if run.one_off and run.one_off.finished_at_ns]
    finished.sort(key=lambda run: (run.updated_at_ns, run.name), reverse=True)
    for run in finished[HISTORY_LIMIT - 1 :]:
        mark_removed(tx, run)
