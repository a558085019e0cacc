"""Builds, deploys and rolls back the stack "shop". A service's command contains its version."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from skep.domain.base import replace
from skep.domain.checks.service import check_stack
from skep.domain.messages.control import StackServicesRequest, StackServicesResponse
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    HealthCheck,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.releases import undo
from tests.trace.support.stage import Behavior, Stage, spec

ONCE = RestartPolicy(condition=RestartCondition.NONE)
HEALTH_CHECK = HealthCheck(test=("CMD", "true"))
DATA = Mount(kind=MountKind.VOLUME, source="data", target="/data")
OPT_IN = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
START_FIRST = UpdatePolicy(order=UpdateOrder.START_FIRST)
# In these tests, the version in a task's command determines how its worker behaves.
CRASHING, UNPULLABLE = 66, 77
StackMutation = Callable[[Transaction, StackServicesRequest], StackServicesResponse]


def service(name: str, release: int = 1, **changes: Any) -> ServiceSpec:
    return spec(name, command=("serve", str(release)), health=HEALTH_CHECK, **changes)


def job(release: int = 1, **changes: Any) -> ServiceSpec:
    return spec(
        "migrate",
        command=("migrate", str(release)),
        mode=ServiceMode.REPLICATED_JOB,
        restart=ONCE,
        **changes,
    )


def after(name: str, on: str, condition: Condition, **changes: Any) -> Dependency:
    return Dependency(service=name, on=on, condition=condition, **changes)


TRIO = (
    after("migrate", "db", Condition.HEALTHY),
    after("web", "migrate", Condition.COMPLETED),
)


def ordered_shop(release: int = 1, *extra: ServiceSpec, db: int = 1) -> StackSpec:
    """Return a stack in which a site depends on a migration, which depends on a database."""
    services = (service("web", release, replicas=2), job(release), service("db", db), *extra)
    return StackSpec(name="shop", services=services, dependencies=TRIO)


def exists(stage: Stage, name: str) -> bool:
    return stage.store.tables.named(Service, name) is not None


def stack_update(stage: Stage) -> StackUpdate:
    update = stage.stack().update
    assert update is not None
    return update


def commands(stage: Stage, name: str) -> set[str]:
    """Return the release numbers in the commands of the serving tasks."""
    releases = set()
    for task in stage.tasks(name):
        if task.status.state is TaskState.RUNNING and task.is_wanted:
            rows = stage.store.tables.revisions_of(task.service_id)
            row = next(row for row in rows if row.number == task.revision)
            releases.add(row.spec.task.run.command[1])
    return releases


def migration(stage: Stage) -> Task:
    [task] = [task for task in stage.tasks("migrate") if not task.is_terminal]
    return task


def end_migration(stage: Stage, *, success: bool = True) -> None:
    task = migration(stage)
    state = TaskState.COMPLETE if success else TaskState.FAILED
    stage.report(task, state, "" if success else "no such table")
    stage.run()


def deploy_shop(stage: Stage, release: int = 1) -> None:
    stage.deploy(ordered_shop(release))
    stage.run()
    end_migration(stage)
    stage.advance(60.0)
    stage.run()
    assert stack_update(stage).state is UpdateState.COMPLETED


def db(version: int, name: str = "db", **changes: Any) -> ServiceSpec:
    return service(name, version, **{"mounts": (DATA,), "engine": DOCKER, "image": "db", **changes})


def shop(*services: ServiceSpec, **changes: Any) -> StackSpec:
    return StackSpec(name="shop", services=services, **changes)


def version_of(stage: Stage, task: Task) -> int:
    rows = stage.store.tables.revisions_of(task.service_id)
    run = next(row for row in rows if row.number == task.revision).spec.task.run
    return int((run.command or run.args)[1])


def workers(stage: Stage, stalled: Collection[str] = ()) -> Behavior:
    """Return a behavior that crashes or rejects bad versions and ignores `stalled` services."""

    def behave(task: Task, state: TaskState | None) -> TaskState | None:
        if task.service_name in stalled:
            return None
        if state in (TaskState.READY, TaskState.RUNNING):
            if version_of(stage, task) == UNPULLABLE:
                return TaskState.REJECTED
            if version_of(stage, task) == CRASHING and state is TaskState.RUNNING:
                return TaskState.FAILED
        is_finished = task.run and state is None and task.status.state is TaskState.RUNNING
        return TaskState.COMPLETE if is_finished else state

    return behave


def run(stage: Stage, seconds: int = 30, stalled: Collection[str] = ()) -> None:
    for _ in range(0, seconds, 2):
        stage.settle()
        while stage.work(workers(stage, stalled)):
            stage.settle()
        stage.advance(2.0)


def deploy(stage: Stage, *services: ServiceSpec, prune: bool = False, **changes: Any) -> None:
    stage.deploy(shop(*services, **changes), prune=prune)
    run(stage)


def specified(stage: Stage) -> dict[str, int]:
    """Return the versions in the stack's spec, asserting that it is valid and matches the
    services.
    """
    spec = stage.stack().spec
    check_stack(spec)
    for expected in spec.services:
        assert stage.service(expected.name).spec.task == expected.task
    runs = {expected.name: expected.task.run for expected in spec.services}
    return {name: int((run.command or run.args)[1]) for name, run in runs.items()}


def history(stage: Stage) -> list[StackRevision]:
    return revisions_of(stage.store.tables, stage.stack())


def roll_back(stage: Stage, to: int = 0) -> None:
    stack = stage.stack()
    spec = next((row.spec for row in history(stage) if row.number == to), stack.spec)
    target = {"rollback_to": to} if to else {"undo_from": stack.revision}
    stage.deploy(spec, prune=True, rollback=True, keep_on_failure=True, **target)
    run(stage)


def crash(stage: Stage, slot: str = "web.1", times: int = 3, **options: Any) -> None:
    """Crash a slot's task several times, and wait until a crash loop would be confirmed."""
    stalled = options.pop("stalled", ())
    for _ in range(times):
        stage.fail(slot, **options)
        run(stage, 20, stalled)
    run(stage, 130, stalled)


def scale(stage: Stage, replicas: int, name: str = "web") -> None:
    stage.update(replace(stage.service(name).spec, replicas=replicas))


def request(stage: Stage, operation: StackMutation, *names: str) -> tuple[str, ...]:
    message = StackServicesRequest(request_id="r", ref="shop", services=names)
    return stage.store.commit(lambda tx: operation(tx, message)).changed


def pass_time(stage: Stage, duration_s: int = 20) -> None:
    for _ in range(duration_s):
        stage.advance(1.0)
        stage.run()


def count_running(stage: Stage, name: str) -> int:
    return sum(task.status.state is TaskState.RUNNING for task in stage.tasks(name))


def rollback_target(stage: Stage) -> int | None:
    """Return the revision that a plain rollback returns to, or None if there is nothing to undo."""
    restoration = undo.restore_latest(stage.store.tables, stage.stack())
    return None if restoration is None else restoration.base.number
