"""A simulated operator that runs services and tracks which writes were acknowledged.

Each action is one request, retried with the same ID until its outcome is definite, so the expected
final state is known exactly. `StackModel` accounts for automatic stack rollbacks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from random import Random
from typing import TypeVar

from skep.client.calls import Caller
from skep.client.errors import (
    AlreadyExists,
    ClientError,
    Conflict,
    FailedPrecondition,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from skep.domain.base import Struct, replace
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    DeployStackResponse,
    GetRequest,
    ListRevisionsRequest,
    ListRevisionsResponse,
    ListTasksRequest,
    ListTasksResponse,
    RemoveRequest,
    RemoveResponse,
    RestartTaskRequest,
    RollbackServiceRequest,
    ServiceView,
    UpdateNodeRequest,
    UpdateServiceRequest,
)
from skep.domain.revisions import is_same_release
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Revision, Service, Task
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import FailureAction, ServiceSpec, StackSpec
from skep.domain.writers import count_writers
from skep.runtime.env import Env
from tests.sim.checkers.stack_rollbacks import StackRollbackChecker
from tests.sim.cluster.operator_networks import STACK_NETWORK, Networks
from tests.sim.cluster.operator_services import (
    REPLICAS_LIMIT,
    Bad,
    draw_placement,
    draw_policy,
    draw_restart,
    draw_spec,
    is_as_acknowledged,
    is_doomed,
    with_hooks,
    with_release,
)
from tests.sim.cluster.operator_stack import STACK, StackModel
from tests.sim.cluster.operator_storage import Storage, by_name
from tests.sim.environment.world import World

R = TypeVar("R", bound=Struct)

CALL_DEADLINE_S = 8.0
# Small enough that everything fits on one worker, so the cluster can always converge.
SERVICES_LIMIT = 4
POLL_INTERVAL_S = 1.0
UNSUPPORTED_HANDOVERS = ("during the unfinished handover", "cannot split, merge or swap storage")
# Another workload may be moving a task's volume, and numbered services have a default budget.
PROTECTED_TASKS = ("while its slot is held", "may cost its cluster the quorum")

IN_PROGRESS = (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED)
PAUSED = (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)


class _RemovedByRollback(Exception):
    """Aborts an action because a stack rollback has removed its service concurrently."""


class Operator:
    """Randomly changes services, networks, configs and other objects, and drains nodes.

    Attributes:
        wanted: The last acknowledged specs. An automatic rollback may have restored an earlier
            spec; see `is_as_acknowledged`.
        waits_for: What the operator is currently waiting for.
        is_restless: Whether the operator drains nodes frequently.
        has_hooks: Whether its services have lifecycle hooks.
        is_foreign: Returns whether a service or network belongs to another workload.
    """

    def __init__(
        self, world: World, addresses: list[str], workers: list[str], history: StackRollbackChecker
    ) -> None:
        self.wanted: dict[str, ServiceSpec] = {}
        self.acknowledged = 0
        self.waits_for, self.is_restless, self.has_hooks = "", False, False
        self.is_foreign: Callable[[str], bool] = lambda _: False
        self._world = world
        self._rng: Random = world.rng("operator")
        self._workers = workers
        self._drained: set[str] = set()
        self._addresses = addresses
        self._serial = 0
        self._stack = StackModel(self.wanted, history)
        self._is_emptying = False
        self.networks = Networks(world.rng("networks"), self._call_until_definite)
        self.storage = Storage(world.rng("stored"), self._call_until_definite)

    async def run(self, env: Env, until: float) -> None:
        """Act until the given time, then repair services until all have converged."""
        callers = [
            Caller(self._addresses[turn:] + self._addresses[:turn], env, CALL_DEADLINE_S)
            for turn in range(len(self._addresses))
        ]
        pause_s = self._rng.choice((0.3, 1.0, 3.0))
        while self._world.now() < until:
            self.waits_for = "a response"
            self._stack.sync()
            with contextlib.suppress(_RemovedByRollback):
                await self._act(self._rng.choice(callers))
            # Keep the last pause from being mistaken for the end of the run.
            self.waits_for = "its next action"
            await env.clock.sleep(self._rng.expovariate(1.0 / pause_s))
        self.waits_for = "a response"
        for name in sorted(self._drained):
            await self._set_availability(callers[0], name, Availability.ACTIVE)
        await self._settle_all(env, callers[0])
        for caller in callers:
            await caller.close()
        # The stack's update can still fail after its services have converged once.
        while not self._is_emptying:
            if self.has_stack_work():
                caller = Caller(self._addresses, env, CALL_DEADLINE_S)
                await self._settle_all(env, caller)
                await caller.close()
            await env.clock.sleep(POLL_INTERVAL_S)

    def has_stack_work(self) -> bool:
        """Return whether the operator must react to a rolled-back or paused stack update."""
        has_work = self._stack.has_pending_changes() or bool(self._stack.list_unpruned())
        return has_work and not self._is_emptying

    async def _settle_all(self, env: Env, caller: Caller) -> None:
        waiting = sorted(self.wanted)
        while waiting or self.has_stack_work():
            if self.has_stack_work():
                self.waits_for = "the stack"
                self._stack.sync()
                for name in self._stack.list_unpruned():
                    request = RemoveRequest(request_id=caller.ids.new_id(), ref=name)
                    await self._call_until_definite(
                        caller, "RemoveService", request, RemoveResponse
                    )
                waiting = sorted(self.wanted)
            with contextlib.suppress(_RemovedByRollback):
                waiting = [name for name in waiting if not await self._settle(caller, name)]
            self.waits_for = ", ".join(waiting)
            await env.clock.sleep(POLL_INTERVAL_S)
        self.waits_for = ""

    async def empty(self, env: Env) -> None:
        """Remove everything."""
        self._is_emptying = True
        caller = Caller(self._addresses, env, CALL_DEADLINE_S)
        if STACK_NETWORK.name in self.networks.wanted:
            request = RemoveRequest(request_id=caller.ids.new_id(), ref=STACK)
            await self._call_until_definite(caller, "RemoveStack", request, RemoveResponse)
            del self.networks.wanted[STACK_NETWORK.name]
        for name in sorted(self.wanted):
            request = RemoveRequest(request_id=caller.ids.new_id(), ref=name)
            # The stack's services may already be gone.
            with contextlib.suppress(NotFound, _RemovedByRollback):
                await self._call_until_definite(caller, "RemoveService", request, RemoveResponse)
            del self.wanted[name]
        for name in sorted(self.networks.wanted):
            await self.networks.remove(caller, name)
        await self.storage.empty(caller)
        await caller.close()

    async def _act(self, caller: Caller) -> None:
        if self.networks.is_due():
            await self.networks.act(caller)
            return
        if self.storage.is_due(self.wanted.values()):
            await self.storage.act(caller, self.wanted.values())
            return
        if self.storage.is_deploy_due():
            await self._deploy(caller)
            return
        if self.is_restless and self.wanted and self._rng.random() < 0.4:
            await self._drain(caller)
            return
        draw = self._rng.random()
        if not self.wanted or (draw < 0.2 and len(self.wanted) < SERVICES_LIMIT):
            await self._create(caller)
        elif draw < 0.85:
            await self._change(caller, self._rng.choice(sorted(self.wanted)))
        elif draw < 0.88:
            await self._remove(caller)
        elif draw < 0.91:
            await self._replace_task(caller, is_restart=draw < 0.895)
        elif draw < 0.95:
            await self._deploy(caller)
        else:
            await self._drain(caller)

    async def _create(self, caller: Caller) -> None:
        spec = self._new_spec("s")
        request = CreateServiceRequest(request_id=caller.ids.new_id(), spec=by_name(spec))
        with _unless_second_writer(spec):
            service = await self._call_until_definite(caller, "CreateService", request, Service)
            await self._written(caller, service, spec)

    # ------------------------------------------------------------------------------- changes

    async def _change(self, caller: Caller, name: str) -> None:
        """Change a service, starting from its current spec or sometimes the last written spec."""
        view = await self._read(caller, name)
        if view is None:
            self._world.problem(f"violation: {name} has disappeared")
            return
        draw = self._rng.random()
        if draw < 0.1:
            number = None
            if self._rng.random() < 0.5:
                rows = await self._history(caller, name)
                number = self._rng.choice(rows).number
            await self._roll_back(caller, name, number)
            return
        base_spec, version = view.service.spec, None
        if draw < 0.2 and self._has_all(self.wanted[name]):
            base_spec = self.wanted[name]
        elif self._rng.random() < 0.5:
            version = view.service.version
        status = view.service.update
        if status is not None and status.state in PAUSED and self._rng.random() < 0.5:
            spec = base_spec  # Resume the update.
        else:
            spec = self.storage.changed(self.networks.changed(self._changed(base_spec)))
        await self._update(caller, spec, version)

    def _changed(self, spec: ServiceSpec) -> ServiceSpec:
        draw = self._rng.random()
        if draw < 0.25:
            return replace(spec, replicas=self._rng.randint(0, REPLICAS_LIMIT))
        if draw < 0.85:
            if draw < 0.5:
                spec = replace(spec, update=draw_policy(self._rng), rollback=draw_policy(self._rng))
            bad = self._rng.choice(tuple(Bad)) if self._rng.random() < 0.4 else None
            return with_release(spec, str(self._rng.randint(1, 1000)), bad)
        if draw < 0.9:
            return replace(spec, task=replace(spec.task, restart=draw_restart(self._rng)))
        if draw < 0.95:
            placement = draw_placement(self._rng, spec, self._workers)
            return replace(spec, task=replace(spec.task, placement=placement))
        return replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))

    async def _update(self, caller: Caller, spec: ServiceSpec, version: int | None = None) -> None:
        request = UpdateServiceRequest(
            request_id=caller.ids.new_id(),
            ref=spec.name,
            spec=spec,
            version=version,
            accept_new_storage=True,
        )
        try:
            service = await self._call_until_definite(caller, "UpdateService", request, Service)
        except (Conflict, FailedPrecondition) as error:
            if not _may_reject_update(error):
                raise
            await self._unchanged(caller, spec.name)
        else:
            await self._written(caller, service, spec)

    async def _roll_back(self, caller: Caller, name: str, number: int | None) -> None:
        """Roll back, if there is an earlier revision."""
        view, rows = await self._read(caller, name), await self._history(caller, name)
        assert view is not None, name
        target = number if number is not None else view.service.previous_revision
        row = next((row for row in rows if row.number == target), None)
        request = RollbackServiceRequest(
            request_id=caller.ids.new_id(),
            ref=name,
            revision=number,
            # The rollback must apply to the version that was just read.
            version=view.service.version,
            accept_new_storage=True,
        )
        try:
            service = await self._call_until_definite(caller, "RollbackService", request, Service)
        except (Conflict, FailedPrecondition, NotFound) as error:
            is_possible = row is not None and self._has_all(row.spec)
            if is_possible and row is not None and not is_same_release(row.spec, view.service.spec):
                self._expect_conflict(error, name, number)
            await self._unchanged(caller, name)
            return
        if row is None:
            self._world.problem(f"violation: {name} was rolled back to missing revision {target}")
        else:
            # The count is kept, unless the restored spec stores its data differently.
            count, earlier = view.service.spec.replicas, max(row.spec.replicas, 1)
            if row.spec.task.run.mounts and service.spec.replicas == earlier:
                count = earlier
            await self._written(caller, service, replace(row.spec, replicas=count))

    def _expect_conflict(self, error: ClientError, name: str, number: int | None) -> None:
        """Check that a rollback to an existing revision failed only because of a concurrent
        change.
        """
        if not _may_reject_update(error):
            self._world.problem(f"violation: cannot roll back {name} to {number}: {error}")

    async def _settle(self, caller: Caller, name: str) -> bool:
        """Return whether a service has converged, and otherwise intervene as a user would.

        A failing update is left to its failure policy.
        """
        view = await self._read(caller, name)
        assert view is not None, name
        spec, status = view.service.spec, view.service.update
        if status is not None and status.state in IN_PROGRESS:
            # The update fails in every slot, but continues.
            continues = status.policy.failure_action is FailureAction.CONTINUE
            # Slots whose failure the policy tolerates can exhaust a disruption budget for good.
            is_blocked = bool(status.failed_slots and view.service.budget_wait)
            if is_doomed(spec) and (continues or is_blocked) and self._rng.random() < 0.2:
                await self._update(caller, with_release(spec, "good"))
        elif is_doomed(spec):
            await self._replace_bad_release(caller, view)
        elif status is not None and status.state in PAUSED:
            await self._update(caller, spec)
        elif status is not None and await self._has_abandoned_slot(caller, view):
            await self._update(caller, with_release(spec, f"retry{status.revision}"))
        else:
            return view.is_converged
        return False

    async def _has_abandoned_slot(self, caller: Caller, view: ServiceView) -> bool:
        """Return whether a slot in which the update failed has settled on the previous release.

        If its old task is evicted, or exits before its turn, a failed slot gives up the new one, so
        that it keeps serving.
        """
        service = view.service
        if view.is_converged or service.update is None or not service.update.failed_slots:
            return False
        listed = await self._call_until_definite(
            caller, "ListTasks", ListTasksRequest(service=service.name), ListTasksResponse
        )
        wanted = [task for task in listed.tasks if task.is_wanted]
        updated = {task.slot for task in wanted if task.revision == service.task_revision}
        moved = {task.slot for task in wanted if task.created_at_ns >= service.update.started_at_ns}
        return not (moved - updated).isdisjoint(service.update.failed_slots)

    async def _replace_bad_release(self, caller: Caller, view: ServiceView) -> None:
        """Replace a bad release with a known good release or a new one."""
        name, previous = view.service.name, view.service.previous_revision
        rows = await self._history(caller, name)
        good = [row for row in rows if not is_doomed(row.spec) and self._has_all(row.spec)]
        if any(row.number == previous for row in good):
            await self._roll_back(caller, name, None)
        elif good:
            await self._roll_back(caller, name, good[0].number)
        else:
            await self._update(caller, with_release(view.service.spec, "good"))

    async def _history(self, caller: Caller, name: str) -> tuple[Revision, ...]:
        request = ListRevisionsRequest(service=name)
        response = await self._call_until_definite(
            caller, "ListRevisions", request, ListRevisionsResponse
        )
        return response.revisions

    # ---------------------------------------------------------------------------- other actions

    async def _remove(self, caller: Caller) -> None:
        name = self._rng.choice(sorted(self.wanted))
        request = RemoveRequest(request_id=caller.ids.new_id(), ref=name)
        await self._call_until_definite(caller, "RemoveService", request, RemoveResponse)
        del self.wanted[name]
        self.acknowledged += 1
        view = await self._read(caller, name)
        if view is not None and not view.service.is_removing:
            self._world.problem(f"violation: {name} still exists after it was removed")

    async def _replace_task(self, caller: Caller, *, is_restart: bool) -> None:
        """Restart or remove one task. Its slot gets a new task, so the final state is unchanged."""
        listed = await self._call_until_definite(
            caller, "ListTasks", ListTasksRequest(), ListTasksResponse
        )
        if own := [task.id for task in listed.tasks if not self.is_foreign(task.service_name)]:
            task_id = self._rng.choice(own)
            request_id = caller.ids.new_id()
            with contextlib.suppress(NotFound), self._unless_rejected(*PROTECTED_TASKS):
                if is_restart:
                    restart = RestartTaskRequest(request_id=request_id, ref=task_id)
                    await self._call_until_definite(caller, "RestartTask", restart, Task)
                else:
                    removal = RemoveRequest(request_id=request_id, ref=task_id)
                    await self._call_until_definite(caller, "RemoveTask", removal, RemoveResponse)

    async def _deploy(self, caller: Caller) -> None:
        """Deploy a stack with one new service and some of its previous services."""
        previous = sorted(name for name in self.wanted if name.startswith(STACK))
        retained = [self.wanted[name] for name in previous if self._rng.random() < 0.5]
        retained = [spec for spec in retained if self._has_all(spec)]
        new = self._new_spec(f"{STACK}_")
        services = (*(old for old in retained if not self._stack.may_wait_for(old, new)), new)
        services = await self.storage.give_stack(caller, STACK, services)
        request = DeployStackRequest(
            request_id=caller.ids.new_id(),
            spec=StackSpec(name=STACK, services=services, networks=(STACK_NETWORK,)),
            prune=True,
            accept_new_storage=True,
        )
        # Random aliases and volumes may need a handover that takes two deploys.
        with _unless_second_writer(*services), self._unless_rejected(*UNSUPPORTED_HANDOVERS):
            response = await self._call_until_definite(
                caller, "DeployStack", request, DeployStackResponse
            )
            self.networks.wanted[STACK_NETWORK.name] = STACK_NETWORK
            self._stack.record_deploy(services, response)
            self.acknowledged += 1

    @contextlib.contextmanager
    def _unless_rejected(self, *reasons: str) -> Generator[None]:
        """Accept a rejection whose message contains one of the reasons."""
        try:
            yield
        except FailedPrecondition as error:
            if not any(text in error.message for text in reasons):
                raise
            self._world.trace.note("operator", f"rejected: {error}")

    async def _drain(self, caller: Caller) -> None:
        name = self._rng.choice(self._workers)
        was_drained = name in self._drained
        choice = Availability.ACTIVE if was_drained else Availability.DRAIN
        if await self._set_availability(caller, name, choice):
            (self._drained.discard if was_drained else self._drained.add)(name)

    async def _set_availability(self, caller: Caller, name: str, choice: Availability) -> bool:
        request = UpdateNodeRequest(request_id=caller.ids.new_id(), ref=name, availability=choice)
        try:
            await self._call_until_definite(caller, "UpdateNode", request, Node)
        except NotFound:
            return False  # It has not registered yet.
        return True

    async def _written(self, caller: Caller, service: Service, spec: ServiceSpec) -> None:
        """Record an acknowledged write, and check that the next read from any manager reflects
        it.
        """
        self.wanted[spec.name] = spec
        self._stack.record_write(service)
        self.acknowledged += 1
        self._world.trace.note("operator", f"{spec.name} acked at {service.version}")
        view = await self._read(caller, spec.name)
        if view is None or view.service.version < service.version:
            self._world.problem(
                f"violation: read of {spec.name} is older than the acknowledged write"
            )
        elif not self._is_expected(view.service, spec, await self._history(caller, spec.name)):
            self._world.problem(f"violation: {spec.name} has a different spec than was written")

    async def _unchanged(self, caller: Caller, name: str) -> None:
        """Check that a rejected write had no effect. Only rollbacks may also change specs."""
        view, rows = await self._read(caller, name), await self._history(caller, name)
        if view is None or not self._is_expected(view.service, self.wanted[name], rows):
            self._world.problem(f"violation: {name} was changed by a rejected request")

    def _is_expected(self, service: Service, spec: ServiceSpec, rows: tuple[Revision, ...]) -> bool:
        is_restored = self._stack.is_restored_by_rollback(service)
        return is_restored or is_as_acknowledged(service, spec, rows)

    async def _read(self, caller: Caller, name: str) -> ServiceView | None:
        try:
            return await self._call_until_definite(
                caller, "GetService", GetRequest(ref=name), ServiceView
            )
        except NotFound:
            return None

    async def _call_until_definite(
        self, caller: Caller, method: str, request: Struct, answer: type[R]
    ) -> R:
        while True:
            try:
                return await caller.call(method, request, answer)
            except (Unavailable, OutcomeUnknown) as error:
                self._world.trace.note("operator", f"retrying {method}: {error}")
            except AlreadyExists as error:
                self._world.problem(f"violation: {method} was executed twice: {error}")
                raise
            except (NotFound, FailedPrecondition) as error:
                if any(map(self._stack.is_removed_by_rollback, _service_names(request))):
                    raise _RemovedByRollback from error
                raise

    def _new_spec(self, prefix: str) -> ServiceSpec:
        self._serial += 1
        spec = draw_spec(self._rng, f"{prefix}{self._serial}", 8000 + self._serial)
        spec = with_hooks(spec, self._serial) if self.has_hooks else spec
        return self.storage.assign_to(self.networks.put_on(spec))

    def _has_all(self, spec: ServiceSpec) -> bool:
        """Return whether all objects that a possibly outdated spec references still exist."""
        return self.networks.has_all(spec) and self.storage.has_all(spec)


def _service_names(request: Struct) -> list[str]:
    """Return the service names that a request refers to."""
    match request:
        case DeployStackRequest():
            return [spec.name for spec in request.spec.services]
        case ListRevisionsRequest(service=name) | ListTasksRequest(service=str(name)):
            return [name]
        case GetRequest() | RemoveRequest() | RollbackServiceRequest() | UpdateServiceRequest():
            return [request.ref]
    return []


@contextlib.contextmanager
def _unless_second_writer(*specs: ServiceSpec) -> Generator[None]:
    """Accept that a new service with several replicas may not use a single writer's volume."""
    try:
        yield
    except FailedPrecondition as error:
        names = (spec.name for spec in specs if spec.task.run.mounts and count_writers(spec) > 1)
        is_named = any(f"service {name!r} cannot run" in str(error) for name in names)
        if not (is_named and _protects_writer(error)):
            raise


def _protects_writer(error: ClientError) -> bool:
    """Return whether a change was rejected because it would have added a second writer."""
    return "single-writer storage" in str(error)


def _may_reject_update(error: ClientError) -> bool:
    """Return whether an error is an expected response to a valid change of one service."""
    is_handing_over = "is part of an unfinished handover" in str(error)
    return isinstance(error, Conflict) or is_handing_over or _protects_writer(error)
