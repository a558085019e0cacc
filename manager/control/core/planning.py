"""Foresees a stack's deploy: by the functions that deploy, on a copy of the state."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from graphlib import TopologicalSorter

from skep.domain.base import TaskId, replace
from skep.domain.messages.files import CreateConfigRequest, CreateSecretRequest
from skep.domain.messages.planning import (
    PlannedChange,
    PlannedService,
    PlanStackRequest,
    PlanStackResponse,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Secret, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import ServiceChange
from skep.domain.spec.service import ServiceSpec, StackSpec, UpdateOrder
from skep.domain.spec.storage import FileReference
from skep.manager.control.core.stacks import deploy_stack
from skep.manager.orchestrator.core.snapshot import read_snapshot
from skep.manager.resources.core.files import create_config, create_secret
from skep.manager.scheduler.core.filters import loads_by_node
from skep.manager.scheduler.core.place import NO_PORT_YET, count_loads, place
from skep.manager.scheduler.core.requirements import Demands
from skep.manager.scheduler.core.volumes import VolumePlaces
from skep.manager.services.revisions import needs_new_tasks
from skep.manager.stacks.core.partial_rollback import with_rollback_notes
from skep.manager.store.core.transaction import Transaction

NewId = Callable[[], str]


def plan_stack(
    tx: Transaction,
    request: PlanStackRequest,
    new_id: NewId,
    authorize: Callable[[], None] = lambda: None,
) -> PlanStackResponse:
    """Deploy a stack in a transaction that is never committed, and return what that changes.
    `authorize` checks the transaction before tasks are placed. Raises as `deploy_stack` does."""
    before = {service.name: service for service in tx.all(Service)}
    deploy = replace(request.deploy, spec=_with_files(tx, request, new_id))
    old = tx.named(Stack, deploy.spec.name)
    answer = deploy_stack(tx, deploy, new_id)
    authorize()
    update = None if tx.is_empty else answer.stack.update
    changes = {} if update is None else {change.name: change for change in update.services}
    planned = {
        name: _planned(tx, before.get(name), change)
        for name, change in changes.items()
        if name in (*answer.created, *answer.updated) or change.is_restarted
    }
    # What a service needs changes first.
    order = _in_order(answer.stack.spec, planned)
    found = [planned.get(name) or _unchanged(tx, name) for name in order]
    unplaced = _unplaced(tx, [each.name for each in found if each.change in _WITH_TASKS])
    services = [replace(each, **unplaced.get(each.name, {})) for each in found]
    services = [with_rollback_notes(tx, old, service) for service in services]
    services += [
        PlannedService(name=name, change=PlannedChange.REMOVE, old=before[name].spec)
        for name in answer.removed
    ]
    created = (
        after.name for old, after in tx.rows() if old is None and isinstance(after, Config | Secret)
    )
    return PlanStackResponse(
        services=tuple(services),
        networks_created=answer.networks_created,
        files_created=tuple(sorted(created)),
        kept=answer.kept,
        is_isolated=deploy.preview is not None,
        renamed=answer.renamed,
        is_changed=any(old != after for old, after in tx.rows() if isinstance(after, Stack))
        or any(each.change is not PlannedChange.NONE for each in services),
    )


_WITH_TASKS = (
    PlannedChange.CREATE,
    PlannedChange.REPLACE,
    PlannedChange.RESTART,
    PlannedChange.RUN,
    PlannedChange.ADJUST,
)


def _with_files(tx: Transaction, request: PlanStackRequest, new_id: NewId) -> StackSpec:
    """Create the configs and secrets, and use them by the names that they get."""
    spec = request.deploy.spec
    stack, names = spec.name, dict[tuple[str, str], str]()
    for config in request.configs:
        wanted = CreateConfigRequest(request_id="", spec=config, stack=stack, is_versioned=True)
        names["config", config.name] = create_config(tx, wanted, new_id).config.name
    for secret in request.secrets:
        hidden = CreateSecretRequest(request_id="", spec=secret, stack=stack, is_versioned=True)
        names["secret", secret.name] = create_secret(tx, hidden, new_id).name

    def named(kind: str, uses: Sequence[FileReference]) -> tuple[FileReference, ...]:
        found = ((use, names.get((kind, use.name), use.name)) for use in uses)
        return tuple(
            use if use.name == name else replace(use, name=name, target=use.target or use.name)
            for use, name in found
        )

    def using(spec: ServiceSpec) -> ServiceSpec:
        run = spec.task.run
        run = replace(
            run, configs=named("config", run.configs), secrets=named("secret", run.secrets)
        )
        return replace(spec, task=replace(spec.task, run=run))

    return replace(spec, services=tuple(map(using, spec.services)))


def _planned(tx: Transaction, old: Service | None, change: ServiceChange) -> PlannedService:
    service = tx.named(Service, change.name)
    assert service is not None, change
    spec, update = service.spec, service.update
    if spec.mode.is_job:
        has_run = old is None or old.job is None or service.job != old.job
        what = PlannedChange.RUN if has_run else PlannedChange.ADJUST
    elif old is None:
        what = PlannedChange.CREATE
    elif change.is_restarted:
        what = PlannedChange.RESTART
    else:
        is_replaced = needs_new_tasks(old.spec, spec)
        what = PlannedChange.REPLACE if is_replaced else PlannedChange.ADJUST
    is_replacing = what in (PlannedChange.REPLACE, PlannedChange.RESTART)
    at_once = spec.update.parallelism or spec.replicas
    is_stopped_first = update is None or update.policy.order is not UpdateOrder.START_FIRST
    return PlannedService(
        name=change.name,
        change=what,
        old=None if old is None else old.spec,
        new=spec,
        is_interrupted=is_replacing and is_stopped_first and spec.replicas <= at_once,
    )


def _unchanged(tx: Transaction, name: str) -> PlannedService:
    service = tx.named(Service, name)
    old = None if service is None else service.spec
    return PlannedService(name=name, change=PlannedChange.NONE, old=old, new=old)


def _in_order(spec: StackSpec, planned: dict[str, PlannedService]) -> list[str]:
    """The services in the order in which they change. Each planned one gets what it waits for."""
    needs: dict[str, list[str]] = {each.name: [] for each in spec.services}
    for each in spec.dependencies:
        if each.service in needs and each.on in needs:
            needs[each.service].append(each.on)
    for name, of in planned.items():
        gated = of.change in (PlannedChange.CREATE, PlannedChange.REPLACE, PlannedChange.RUN)
        if gated or of.change is PlannedChange.RESTART:
            waits_for = tuple(on for on in needs[name] if on in planned)
            planned[name] = replace(of, waits_for=waits_for)
    return list(TopologicalSorter(needs).static_order())


def _unplaced(tx: Transaction, names: Sequence[str]) -> Mapping[str, dict[str, int | str]]:
    """How many tasks these services need, and for how many no node has room once all outdated ones
    have stopped."""
    services = [row for name in names if (row := tx.named(Service, name)) is not None]
    changing = {service.id: service for service in services}
    loads = loads_by_node({node.id: node for node in tx.all(Node)})
    demands = Demands(tx)
    staying = (task for task in tx.all(Task) if task.service_id not in changing)
    count_loads(loads, staying, demands.without_storage, tx.now_ns)
    tasks = [task for service in services for task in _wanted(tx, service)]
    found: dict[str, dict[str, int | str]] = {
        service.name: {"tasks": 0, "unplaced": 0} for service in services
    }
    for placement in place(tasks, loads, demands.of, VolumePlaces(tx.all(Volume), loads)):
        of = found[placement.task.service_name]
        of["tasks"] = int(of["tasks"]) + 1
        if placement.node_id is None and placement.problem is not NO_PORT_YET:
            of["unplaced"] = int(of["unplaced"]) + 1
            of["problem"] = "" if placement.problem is None else placement.problem.text
    return found


def _wanted(tx: Transaction, service: Service) -> Iterator[Task]:
    """A task for each slot. Those of global services go to the nodes that suit them anyway."""
    if not service.spec.mode.is_counted or service.spec.schedule is not None:
        return
    snapshot = read_snapshot(tx, service, tx.now_ns)
    for number in range(service.spec.replicas):
        slot = number if service.spec.mode.is_job else number + 1
        new = snapshot.new_task(slot, service.task_revision)
        # Each needs an id of its own, and none is written.
        yield replace(new, id=TaskId(f"{service.id}.{slot}"))
