"""Revisions of a service's spec: changing it, and returning to an earlier one.

These rules decide which changes make running tasks outdated, and when an update begins and ends.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from skep.domain.base import replace
from skep.domain.checks.service import collide
from skep.domain.claims import claims_after
from skep.domain.ingress import is_router, ports_of
from skep.domain.releases import identity
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Network, Revision, Secret, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import (
    Port,
    Protocol,
    ServiceSpec,
    UpdateOrder,
)
from skep.domain.spec.stacklabel import labelled_stack
from skep.domain.spec.stopping import StopPolicy, stop_policy, with_stop_policy
from skep.domain.spec.storage import FileReference
from skep.domain.updates import decided, obstacle
from skep.manager.services.authors import author_of, is_limited
from skep.manager.services.previews import pause_new_schedule
from skep.manager.services.runs import with_new_spec
from skep.manager.store.core.tables import KINDS, View
from skep.manager.store.core.transaction import Transaction


def first(tx: Transaction, service: Service) -> None:
    """Write a new service with its first revision."""
    service = pause_new_schedule(tx, None, with_new_spec(None, service, tx.now_ns))
    tx.create(service)
    _add_revision(tx, service, "created")


def change(
    tx: Transaction, service: Service, spec: ServiceSpec, *, begins_run: bool = True
) -> Service:
    """Give a service a new spec. One that says the same changes nothing, or resumes a paused
    update. A job runs with it, unless this is part of a rollback (`begins_run`)."""
    status = service.update
    if spec == service.spec:
        if status is None or not status.state.is_paused:
            return service
        resumed = replace(service, update=_begun(tx, service))
        tx.update(resumed)
        return resumed
    changed = _with_spec(tx, service, spec)
    changed = replace(changed, update=_status_after(tx, service, changed))
    tasks = tx.tasks_of_service(service.id)
    changed = with_new_spec(service, changed, tx.now_ns, tasks, begins_run=begins_run)
    changed = pause_new_schedule(tx, service, changed)
    tx.update(changed)
    _add_revision(tx, changed, _note(service, changed))
    return changed


def _with_spec(tx: Transaction, service: Service, spec: ServiceSpec) -> Service:
    """A service with its next revision. Its ports stay until the allocator has filled in the new
    ones: dynamic numbers are kept, and no client is turned away meanwhile."""
    number = service.revision + 1
    return replace(
        service,
        spec=spec,
        revision=number,
        task_revision=_task_revision(tx, service, spec, number),
        previous_revision=service.revision,
        claims=claims_after(service, spec, tx.now_ns),
    )


def spec_of(view: View, service_id: str, task_revision: int) -> ServiceSpec | None:
    """The spec of the tasks of a task revision; None if it is forgotten. Placement and restarts may
    change without new tasks, so it is the newest spec with this task revision. All tasks are
    stopped as the service's newest spec says."""
    service = view.get(Service, service_id)
    if service is not None and service.task_revision == task_revision:
        return service.spec
    row = newest_of(view, service_id, task_revision)
    if row is None:
        return None
    if service is None or _is_stopping_rolled_back(view, service):
        return row.spec
    return _stopped_as(row.spec, service.spec)


def stack_name(view: View, service: Service | None) -> str:
    """The name of a service's stack, also if only Docker's clients know it; "" where there is
    none."""
    if service is None:
        return ""
    if service.stack_id is None:
        return labelled_stack(service.spec.labels)
    stack = view.get(Stack, service.stack_id)
    return "" if stack is None else stack.name


def affects_stopping(old: Service, new: Service) -> bool:
    """Whether a change of a service may change how its running tasks are stopped."""

    def causes(service: Service) -> tuple[StopPolicy, bool]:
        status = service.update
        return stop_policy(service.spec.task.run), status is not None and status.state.is_rollback

    return causes(old) != causes(new)


def _is_stopping_rolled_back(view: View, service: Service) -> bool:
    """Whether the service's stop policy came back with a rollback. Tasks that the rollback gives up
    keep their own, since they may need more time."""
    status = service.update
    if status is None or not status.state.is_rollback:
        return False
    base = view.get(Revision, revision_id(service.id, status.base_revision))
    return base is not None and _stopped_as(service.spec, base.spec) == service.spec


def newest_of(view: View, service_id: str, task_revision: int) -> Revision | None:
    """The newest revision with this task revision. One that names none is its own."""
    rows = [
        row
        for row in view.revisions_of(service_id)
        if (row.task_revision or row.number) == task_revision
    ]
    return max(rows, key=lambda row: row.number, default=None)


def roll_back(  # noqa: PLR0913 - it has two ways to differ
    tx: Transaction,
    service: Service,
    to: Revision,
    why: str,
    *,
    is_automatic: bool,
    begins_run: bool = True,
    since: Revision | None = None,
) -> Service:
    """Give a service the spec of an earlier revision, by the rollback policy of the present one. An
    automatic rollback keeps replicas and stop policy if they were changed `since` the first
    revision of the update, and its failed spec is not where a later manual rollback leads.

    A job then runs with the earlier spec, but not after an automatic rollback, nor without
    `begins_run`: an old migration must not run because something else has failed."""
    since = since or tx.get(Revision, revision_id(service.id, service.task_revision))
    spec = _with_changes(since, service, to.spec) if is_automatic else to.spec
    failed = service.update if is_automatic else None
    status = UpdateStatus(
        state=UpdateState.ROLLBACK_STARTED,
        revision=service.revision,
        base_revision=to.number,
        policy=service.spec.rollback,
        started_ns=tx.now_ns,
        message=why,
        reason=why if failed is None else failed.reason,
        cause=None if failed is None else failed.cause,
        is_requested=not is_automatic,
    )
    status = _decided(tx, service, status, spec)
    back = replace(_with_spec(tx, service, spec), update=status, image_problem="")
    if is_automatic:
        back = replace(back, previous_revision=None)
    tasks, begins_run = tx.tasks_of_service(service.id), begins_run and not is_automatic
    back = with_new_spec(service, back, tx.now_ns, tasks, begins_run=begins_run)
    tx.update(back)
    _add_revision(tx, back, f"{'automatic ' if is_automatic else ''}rollback to {to.number}")
    return back


def _with_changes(began: Revision | None, service: Service, spec: ServiceSpec) -> ServiceSpec:
    """The earlier spec with the present replicas and stop policy, if they changed since the update
    `began`."""
    if began is None:
        return spec
    if began.spec.replicas != service.spec.replicas:
        spec = replace(spec, replicas=service.spec.replicas)
    if _stopped_as(began.spec, service.spec) != began.spec:
        spec = _stopped_as(spec, service.spec)
    return spec


def has_run(view: View, service: Service, spec: ServiceSpec) -> bool:
    """Whether a retained revision of a service has this spec, apart from what a rollback carries
    over: the number of replicas, forced restarts and the stop policy."""

    def matches(old: ServiceSpec) -> bool:
        task = replace(old.task, force_update=spec.task.force_update)
        return _stopped_as(replace(old, replicas=spec.replicas, task=task), spec) == spec

    return matches(service.spec) or any(matches(row.spec) for row in view.revisions_of(service.id))


def base_of(tx: Transaction, service: Service) -> Revision | None:
    """Where an automatic rollback leads; None if that spec is forgotten or has the same tasks."""
    status = service.update
    if status is None:
        return None
    row = tx.get(Revision, revision_id(service.id, status.base_revision))
    is_same = row is None or identity(row.spec) == identity(service.spec)
    return None if is_same else row


def published_clash(
    tx: Transaction, spec: ServiceSpec, besides: Iterable[str] = ()
) -> tuple[int, str] | None:
    """The first port of a spec that another service publishes, but for those in `besides`: its
    place, and the problem in words."""
    return find_clash(spec, find_publishers(tx, (spec,), besides))


Publishers = dict[tuple[int | None, Protocol], dict[Port, str]]
"""Published ports by number and protocol, each with the name of its service."""


def find_publishers(
    tx: Transaction, specs: Collection[ServiceSpec], besides: Iterable[str] = ()
) -> Publishers:
    """Find the ports with numbers that the specs publish, among services other than theirs and
    those named in `besides`."""
    wanted = {port.published for spec in specs for port in spec.ports} - {None}
    if not wanted:
        return {}
    named = {spec.name for spec in specs}.union(besides)
    taken: Publishers = {}
    for other in tx.all(Service):
        if other.name in named:
            continue
        # The ingress router listens in the nodes' own networks, and has all hosts' requests there.
        numbers = ports_of(other.spec) if is_router(other.spec) else ()
        of_router = (Port(target=number, published=number) for number in numbers)
        for port in (*(other.ports or ()), *other.spec.ports, *of_router):
            if port.published in wanted:
                taken.setdefault((port.published, port.protocol), {})[port] = other.name
    return taken


def find_clash(spec: ServiceSpec, taken: Publishers) -> tuple[int, str] | None:
    """Return the index of the spec's first port that is taken, and the problem in words."""
    for place, port in enumerate(spec.ports if taken else ()):
        for other_port, owner in taken.get((port.published, port.protocol), {}).items():
            if collide(port, other_port):
                name = f"{port.published}/{port.protocol.value}"
                return place, f"port {name} is already published by service {owner!r}"
    return None


def missing_network(view: View, spec: ServiceSpec) -> tuple[int, str] | None:
    """The first network of a spec that tasks can't use: its place, and why."""
    for place, use in enumerate(spec.task.networks):
        network = view.named(Network, use.network)
        if network is None:
            return place, f"there is no network {use.network!r}"
        if network.is_removing:
            return place, f"network {use.network!r} is being removed"
    return None


def specs_needed(view: View, service: Service) -> Iterator[tuple[ServiceSpec, bool]]:
    """The specs by which a service may get tasks on its own: the present one, and (True) earlier
    ones: that of an automatic rollback, and those of tasks that are yet to be updated."""
    yield service.spec, False
    numbers = {task.revision for task in view.tasks_of_service(service.id) if task.is_wanted}
    numbers.discard(service.task_revision)
    if service.update is not None and service.update.state.is_on_trial:
        numbers.add(service.update.base_revision)
    for number in sorted(numbers):
        row = view.get(Revision, revision_id(service.id, number))
        if row is not None:
            yield row.spec, True


def files_of(spec: ServiceSpec) -> Iterator[tuple[type[Config] | type[Secret], FileReference]]:
    """The configs and secrets that a spec uses."""
    for use in spec.task.run.configs:
        yield Config, use
    for use in spec.task.run.secrets:
        yield Secret, use


def missing_file(view: View, spec: ServiceSpec) -> str:
    """The first config or secret of an earlier spec that is gone, in words; empty if none is.
    Another one with its name doesn't count."""
    for kind, use in files_of(spec):
        if view.get(kind, use.id) is None:
            return f"{KINDS[kind]} {use.name!r} of that revision was removed"
    return ""


# ------------------------------------------------------------------------- what a spec says


def needs_new_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether tasks of one spec are outdated by the other."""
    return identity(old) != identity(new)


def same_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether two specs make the same tasks. Labels count, since templates may name them."""
    task = replace(new.task, force_update=old.task.force_update)
    return (old.labels, old.task) == (new.labels, task)


def _stopped_as(spec: ServiceSpec, other: ServiceSpec) -> ServiceSpec:
    """A spec with the stop policy of another one, but for programs before the stop: they are part
    of a release, and may be in its image alone."""
    policy = replace(stop_policy(other.task.run), pre_stop=spec.task.run.pre_stop)
    run = with_stop_policy(spec.task.run, policy)
    return replace(spec, task=replace(spec.task, run=run))


def _task_revision(tx: Transaction, service: Service, spec: ServiceSpec, number: int) -> int:
    """The task revision of a spec: the present one if the tasks stay the same, else an earlier one
    with the same tasks, else the new one."""
    wanted = identity(spec)
    if wanted == identity(service.spec):
        return service.task_revision
    for row in sorted(tx.revisions_of(service.id), key=lambda row: row.number, reverse=True):
        is_kept = tx.get(Revision, revision_id(service.id, row.task_revision)) is not None
        if is_kept and identity(row.spec) == wanted:
            return row.task_revision
    return number


def _status_after(tx: Transaction, old: Service, new: Service) -> UpdateStatus | None:
    """The update status that goes with a new spec."""
    status = old.update
    if new.task_revision != old.task_revision:
        return _begun(tx, new, before=old)
    if status is None or not (status.state.is_on_trial or status.state.is_paused):
        return status
    if status.state.is_paused and not _is_operational(old.spec, new.spec):
        return _begun(tx, new, before=old)
    if status.state.is_on_trial:
        # The same tasks, and perhaps more of them: what is under way goes on.
        status = replace(status, revision=new.revision)
        if new.spec.update == old.spec.update:
            return status
        return _decided(tx, new, replace(status, policy=new.spec.update), new.spec)
    return status


def _is_operational(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether two specs differ only in replicas, restarts and stopping. Such a change doesn't
    resume a paused update."""
    run = with_stop_policy(old.task.run, stop_policy(new.task.run))
    same = replace(old.task, run=run, restart=new.task.restart)
    return replace(old, task=same, replicas=new.replicas) == new


def _begun(tx: Transaction, service: Service, before: Service | None = None) -> UpdateStatus:
    """An update that begins now. It would roll back to the last spec that was not on trial."""
    before = before or service
    status = before.update
    on_trial = status is not None and status.state.is_on_trial
    begun = UpdateStatus(
        state=UpdateState.UPDATING,
        revision=service.revision,
        base_revision=status.base_revision if status and on_trial else before.revision,
        policy=service.spec.update,
        started_ns=tx.now_ns,
        message="update in progress",
    )
    return _decided(tx, service, begun, service.spec)


def _decided(
    tx: Transaction, service: Service, status: UpdateStatus, spec: ServiceSpec
) -> UpdateStatus:
    """The status of a change to `spec`, with a decision about what its policy leaves open. That
    holds until the change is over."""

    def nodes() -> Iterator[Node]:
        # Few services need to know them.
        yield from tx.all(Node)

    tasks = tuple(tx.tasks_of_service(service.id))
    running = {task.revision for task in tasks if task.status.state is TaskState.RUNNING}
    old = (spec_of(tx, service.id, revision) or spec for revision in running)
    held = obstacle(spec, tasks, nodes(), old)
    policy = decided(status.policy, held, is_rollback=status.state.is_rollback)
    is_open = status.policy.order is None and policy.order is UpdateOrder.START_FIRST
    return replace(status, policy=policy, may_stop_first=is_open)


def _note(old: Service, new: Service) -> str:
    if replace(old.spec, replicas=new.spec.replicas) == new.spec:
        return f"scaled from {old.spec.replicas} to {new.spec.replicas}"
    return "updated"


def _add_revision(tx: Transaction, service: Service, note: str) -> None:
    tx.create(
        Revision(
            id=revision_id(service.id, service.revision),
            service_id=service.id,
            number=service.revision,
            spec=service.spec,
            task_revision=service.task_revision,
            note=note,
            author=author_of(tx),
            is_confined=is_confined(tx, service, service.spec),
        )
    )


def is_confined(tx: Transaction, service: Service | None, spec: ServiceSpec) -> bool:
    """Whether a deployer chose what the tasks run if `service` (None for a new one) gets this spec.
    Scaling, restarting and rolling back never change the answer. An admin takes over a deployer's
    service only by changing its mounts, since other changes are no review of them."""
    rows = () if service is None else tx.revisions_of(service.id)
    earlier = sorted(rows, key=lambda row: row.number, reverse=True)
    for row in earlier:
        if same_tasks(row.spec, spec):
            return row.is_confined
    mounts = spec.task.run.mounts
    if is_limited(tx.caller) or any(
        row.is_confined and row.spec.task.run.mounts == mounts for row in earlier[:1]
    ):
        return True
    stack = None if service is None else tx.get(Stack, service.stack_id or "")
    if stack is None:
        return False
    current = tx.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    return current is not None and is_confined_in(current, spec)


def is_confined_in(revision: StackRevision, spec: ServiceSpec) -> bool:
    """Whether a stack revision has a deployer's service with the name and mounts of this spec."""
    return spec.name in revision.confined_services and any(
        old.name == spec.name and old.task.run.mounts == spec.task.run.mounts
        for old in revision.spec.services
    )
